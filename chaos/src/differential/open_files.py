"""The steps of a timed sequence that use a descriptor which stays open between them."""

import os
from collections.abc import Callable
from contextlib import suppress

from calls import set_lock
from content import BLOCK_BYTES, summarize
from facts import error_name
from probes import acting_as
from script import Step

NOT_OPEN = "not open"


class OpenFiles:
    """The descriptors of one sequence."""

    def __init__(self) -> None:
        # By absolute path, which differs between clients and between trees.
        self._descriptors: dict[str, int] = {}
        # What `hold` has read.
        self._starts: dict[str, bytes] = {}

    def use(self, step: Step, locate: Callable[[str], str]) -> str:
        """Carries out `hold`, `resume` or `lock`. `locate` makes the step's path absolute."""
        *words, relative = step.argument.split(maxsplit=3 if step.verb == "lock" else 0)
        path = locate(relative)
        try:
            with acting_as(step.user):
                return self._use(step.verb, words, path)
        except OSError as error:
            return error_name(error)

    def close(self) -> None:
        for path in list(self._descriptors):
            with suppress(OSError):
                os.close(self._descriptors.pop(path))

    def _use(self, verb: str, words: list[str], path: str) -> str:
        match verb, words:
            case "hold", []:
                self._starts[path] = os.read(self._open(path, os.O_RDONLY), BLOCK_BYTES)
                return summarize(self._starts[path])
            case "lock", [kind, start, length]:
                set_lock(self._open(path, os.O_RDWR), kind, int(start), int(length))
            case _ if path not in self._descriptors:
                return NOT_OPEN
            case "resume", []:
                with open(self._descriptors.pop(path), "rb", buffering=0) as file:
                    # As under memory pressure. Otherwise the client could have the rest from an earlier step.
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                    return summarize(self._starts.pop(path, b"") + file.readall())
            case _:
                raise ValueError(f"cannot {verb} with the arguments {words}")
        return "ok"

    def _open(self, path: str, flags: int) -> int:
        if path not in self._descriptors:
            self._descriptors[path] = os.open(path, flags)
        return self._descriptors[path]
