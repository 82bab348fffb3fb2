"""The system calls of an ordered sequence's steps. A client makes them on a mount, and the filer on its own disk.

`script.CHANGES` and `script.DESCRIPTOR_CALLS` give each verb's arguments. Every write is stable when its step ends.
"""

import errno
import fcntl
import mmap
import os
import struct
from collections.abc import Iterator
from contextlib import contextmanager

import content
import facts
from facts import Facts
from probes import acting_as

OK = "ok"
# What `pread` asks for.
READ_BYTES = 128 << 10
_NFS4_ACL = "system.nfs4_acl"
_WRITE_FLAGS = {"create": os.O_TRUNC, "create-new": os.O_EXCL, "append": os.O_APPEND}
_LOCK_TYPES = {"read": fcntl.F_RDLCK, "write": fcntl.F_WRLCK, "none": fcntl.F_UNLCK}
_OPEN_FLAGS = {"rw": os.O_RDWR, "append": os.O_APPEND, "direct": os.O_DIRECT, "directory": os.O_DIRECTORY}


def change(verb: str, arguments: list[str], user: int) -> Facts:
    """Carries out one of `script.CHANGES`, whose paths are absolute."""
    try:
        with acting_as(user):
            _change(verb, arguments)
    except OSError as error:
        return {"outcome": facts.error_name(error)}
    return {"outcome": OK}


def _change(verb: str, arguments: list[str]) -> None:
    match verb, *arguments:
        case "create" | "create-new" | "append", path, data:
            _write(path, os.O_CREAT | _WRITE_FLAGS[verb], content.named(data))
        case "patch", path, offset, data:
            _write(path, 0, content.named(data), int(offset))
        case "copy", source, path:
            with open(source, "rb", buffering=0) as file:
                copied = file.readall()
            _write(path, os.O_CREAT | os.O_TRUNC, copied)
        case "truncate", path, size:
            os.truncate(path, int(size))
        case "rename", source, path:
            os.rename(source, path)
        case "link", source, path:
            os.link(source, path)
        case "symlink", target, path:
            os.symlink(target, path)
        case "unlink", path:
            os.unlink(path)
        case "mkdir", path:
            os.mkdir(path)
        case "rmdir", path:
            os.rmdir(path)
        case "chmod", path, mode:
            os.chmod(path, int(mode, 8))
        case "chown", path, user, group:
            os.chown(path, int(user), int(group))
        case "touch", path, seconds:
            os.utime(path, (int(seconds), int(seconds)))
        case "setfattr", path, data:
            os.setxattr(path, "user.a", content.named(data))
        case "setfacl", path, kind, "none":
            os.removexattr(path, f"system.posix_acl_{kind}")
        case "setfacl", path, kind, entries:
            os.setxattr(path, f"system.posix_acl_{kind}", facts.encode_posix_acl(entries))
        case "nfs4_copyacl", source, path:
            os.setxattr(path, _NFS4_ACL, os.getxattr(source, _NFS4_ACL))
        case _:
            raise ValueError(f"cannot {verb} with the arguments {arguments}")


def _write(path: str, flags: int, data: bytes, offset: int = 0, directory: int | None = None) -> None:
    with open(os.open(path, os.O_WRONLY | flags, 0o666, dir_fd=directory), "wb") as file:
        if offset:
            file.seek(offset)
        file.write(data)


class Descriptor:
    """A file or directory that a long-running program keeps open."""

    def __init__(self) -> None:
        self._number: int | None = None
        self._flags: list[str] = []

    def use(self, verb: str, arguments: list[str], user: int) -> Facts:
        """Carries out one of `script.DESCRIPTOR_CALLS`."""
        try:
            with acting_as(user):
                return {"outcome": OK} | self._use(verb, arguments)
        except OSError as error:
            return {"outcome": facts.error_name(error)}

    def _use(self, verb: str, arguments: list[str]) -> Facts:
        if verb in ("open", "close") and self._number is not None:
            number, self._number = self._number, None
            os.close(number)
        if verb == "open":
            self._flags = arguments[0].split(",")
            self._number = os.open(arguments[1], sum(_OPEN_FLAGS.get(flag, 0) for flag in self._flags))
        if verb in ("open", "close"):
            return {}
        if self._number is None:
            raise OSError(errno.EBADF, "not open")
        if "lock" not in self._flags:
            return self._call(self._number, verb, arguments)
        set_lock(self._number, "write" if verb == "pwrite" else "read")
        try:
            return self._call(self._number, verb, arguments)
        finally:
            set_lock(self._number, "none")

    def _call(self, number: int, verb: str, arguments: list[str]) -> Facts:
        if verb in ("pread", "pwrite"):
            # As under memory pressure. Linux can keep outdated pages across its own write.
            os.posix_fadvise(number, 0, 0, os.POSIX_FADV_DONTNEED)
        is_mapped = "mmap" in self._flags
        match verb, *arguments:
            case "pread", offset:
                if "direct" in self._flags:
                    # A node cannot see O_DIRECT, so the first read of a range may be a second old.
                    os.pread(number, READ_BYTES, int(offset))
                data = _load(number, int(offset)) if is_mapped else os.pread(number, READ_BYTES, int(offset))
                return {"data .": content.summarize(data)}
            case "pwrite", offset, name:
                (_store if is_mapped else os.pwrite)(number, content.named(name), int(offset))
                os.fsync(number)
            case ["fstat"]:
                return {"attributes .": facts.describe(os.fstat(number))}
            case "put", name, data:
                _write(name, os.O_CREAT | os.O_TRUNC, content.named(data), directory=number)
            case _:
                raise ValueError(f"cannot {verb} with the arguments {arguments}")
        return {}


def set_lock(descriptor: int, kind: str, start: int = 0, length: int = 0) -> None:
    """Sets a `read` or `write` lock, or `none`, without waiting."""
    fcntl.fcntl(descriptor, fcntl.F_OFD_SETLK, struct.pack("hhqqi4x", _LOCK_TYPES[kind], os.SEEK_SET, start, length, 0))


def _load(number: int, offset: int) -> bytes:
    with _mapped(number, mmap.PROT_READ, offset, READ_BYTES) as (pages, scratch):
        return os.pread(scratch, os.write(scratch, pages), 0)


def _store(number: int, data: bytes, offset: int) -> int:
    with _mapped(number, mmap.PROT_READ | mmap.PROT_WRITE, offset, len(data)) as (pages, scratch):
        os.write(scratch, data)
        return os.preadv(scratch, [pages], 0)


@contextmanager
def _mapped(number: int, protection: int, offset: int, length: int) -> Iterator[tuple[memoryview, int]]:
    """Yields the part of a range that the file has, and a scratch file.

    The kernel copies between the two, so that a fault that fails gives EFAULT instead of SIGBUS.
    """
    size = os.fstat(number).st_size
    with (
        open(os.memfd_create("scratch"), "rb") as scratch,
        mmap.mmap(number if size else -1, size or 1, prot=protection) as mapping,
        memoryview(mapping)[offset : min(size, offset + length)] as pages,
    ):
        yield pages, scratch.fileno()
