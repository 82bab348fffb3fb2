"""The steps that use a descriptor which stays open between them, as a long-running program does."""

import fcntl
import os
import struct
from collections.abc import Callable
from contextlib import suppress

from content import BLOCK_BYTES, summarize
from facts import error_name
from probes import acting_as
from script import Step

NOT_OPEN = "not open"
_LOCK_TYPES = {"read": fcntl.F_RDLCK, "write": fcntl.F_WRLCK, "none": fcntl.F_UNLCK}


class OpenFiles:
    """The descriptors of one sequence."""

    def __init__(self) -> None:
        # By absolute path, which differs between clients and between trees.
        self._descriptors: dict[str, int] = {}
        # What `hold` has read.
        self._starts: dict[str, bytes] = {}

    def use(self, step: Step, locate: Callable[[str], str]) -> str:
        """Carries out one of `script.DESCRIPTOR_VERBS`. `locate` makes the step's path absolute."""
        *words, relative = step.argument.split(maxsplit={"lock": 3, "update": 2, "put": 2}.get(step.verb, 0))
        path = locate(relative)
        try:
            with acting_as(step.user):
                return self._use(step.verb, words, path)
        except OSError as error:
            return error_name(error)

    def close(self, below: str = "/") -> None:
        for path in [path for path in self._descriptors if path.startswith(below)]:
            with suppress(OSError):
                os.close(self._descriptors.pop(path))

    def _use(self, verb: str, words: list[str], path: str) -> str:
        match verb, words:
            case "hold", []:
                self._starts[path] = os.read(self._open(path, os.O_RDONLY), BLOCK_BYTES)
                return summarize(self._starts[path])
            case "keep", []:
                self._open(path, os.O_RDWR)
            case "enter", []:
                self._open(path, os.O_RDONLY | os.O_DIRECTORY)
            case "lock", [kind, start, length]:
                _lock(self._open(path, os.O_RDWR), kind, int(start), int(length))
            case _ if path not in self._descriptors:
                return NOT_OPEN
            case "resume", []:
                with open(self._descriptors.pop(path), "rb", buffering=0) as file:
                    # As under memory pressure. Otherwise the client could have the rest from an earlier step.
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                    return summarize(self._starts.pop(path, b"") + file.readall())
            case "update", ["append" | "prepend" as way, line]:
                _update(self._descriptors[path], way, f"{line}\n".encode())
            case "put", [name, line]:
                flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC
                with open(os.open(name, flags, 0o666, dir_fd=self._descriptors[path]), "w") as output:
                    print(line, file=output)
            case _:
                raise ValueError(f"cannot {verb} with the arguments {words}")
        return "ok"

    def _open(self, path: str, flags: int) -> int:
        if path not in self._descriptors:
            self._descriptors[path] = os.open(path, flags)
        return self._descriptors[path]


def _lock(descriptor: int, kind: str, start: int = 0, length: int = 0) -> None:
    fcntl.fcntl(descriptor, fcntl.F_OFD_SETLK, struct.pack("hhqqi4x", _LOCK_TYPES[kind], os.SEEK_SET, start, length, 0))


def _update(descriptor: int, way: str, line: bytes) -> None:
    _lock(descriptor, "write")
    try:
        size = os.lseek(descriptor, 0, os.SEEK_END)
        if way == "append":
            os.write(descriptor, line)
        else:
            os.pwrite(descriptor, line + os.pread(descriptor, size, 0), 0)
        os.fsync(descriptor)
    finally:
        _lock(descriptor, "none")
