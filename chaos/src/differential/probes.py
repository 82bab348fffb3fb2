"""The steps that only look. Each takes an absolute path, as a program that is started afresh would."""

import ctypes
import os
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import facts
import shell
from content import BLOCK_BYTES, summarize
from facts import Facts, attempt
from script import GROUPS

# Real tools, which copy `$F` to `copy`. They ask for holes, offload copies, and open names relative to directories.
TOOLS = {
    "cp": 'cp "$F" copy',
    "cp-r": 'cp -r "$F/." copy',
    "rsync": 'rsync -rl "$F/" copy',
    "tar": 'mkdir copy; tar cSf archive -C "$F" . || :; tar xf archive -C copy',
}
# The probes that open one file, to which close-to-open consistency applies.
OPENS = ("read", "head", "tail", "cp")
# `cp` gives up if `stat` saw the old file and `open` sees the new one, as it does on any mount that caches attributes.
_REPLACED = "replaced while being copied"
_MAX_ATTEMPTS = 3

_libc = ctypes.CDLL(None)


@contextmanager
def acting_as(user: int) -> Iterator[None]:
    """Gives the calling thread, and no other, a user's identity for file access."""
    _libc.setfsgid(GROUPS[user])
    _libc.setfsuid(user)
    try:
        yield
    finally:
        _libc.setfsuid(0)
        _libc.setfsgid(0)


def observe(verb: str, path: str, user: int) -> Facts:
    """Carries out one of `script.PROBES`."""
    if verb in TOOLS:
        return _copy(TOOLS[verb], path, user)
    with acting_as(user):
        return _CALLS[verb](path)


def _copy(command: str, path: str, user: int, attempts: int = _MAX_ATTEMPTS) -> Facts:
    with tempfile.TemporaryDirectory() as scratch:
        os.chown(scratch, user, GROUPS[user])
        _, output = shell.run(command, user, scratch, os.fsencode(path))
        if _REPLACED in output and attempts > 1:
            return _copy(command, path, user, attempts - 1)
        lines = [line for line in output.splitlines() if not line.startswith(("tar: Exiting", "rsync error"))]
        result = {f"complaint {shell.reason(line)}": "printed" for line in lines}
        copy = f"{scratch}/copy"
        if os.path.isfile(copy):
            result["data ."] = facts.data(copy)
        for name, is_file in facts.descend(copy, {}):
            result[f"data {name}"] = facts.data(f"{copy}/{name}") if is_file else "not a file"
        return result


def _head(path: str) -> str:
    with open(path, "rb", buffering=0) as file:
        return summarize(file.read(BLOCK_BYTES))


def _tail(path: str) -> str:
    with open(path, "rb", buffering=0) as file:
        file.seek(max(0, os.fstat(file.fileno()).st_size - BLOCK_BYTES))
        return summarize(file.readall())


def _list(path: str) -> Facts:
    try:
        names = Counter(os.listdir(path))
    except OSError as error:
        return {"listing .": facts.error_name(error)}
    return {"listing .": "ok"} | {f"name {name}": f"listed {count} times" for name, count in names.items()}


def _walk(path: str) -> Facts:
    result: Facts = {}
    for name, _ in facts.descend(path, result):
        result[f"attributes {name}"] = attempt(facts.attributes, f"{path}/{name}")
    # To the caller, a name that is listed but gone is a name that is not there.
    return {key: value for key, value in result.items() if value != "ENOENT"}


def _access(path: str) -> Facts:
    modes = {"read": os.R_OK, "write": os.W_OK, "execute": os.X_OK}
    return {f"access {name}": str(os.access(path, mode, effective_ids=True)) for name, mode in modes.items()}


def _nfs4_acl(path: str) -> str:
    return os.getxattr(path, "system.nfs4_acl").hex()


_CALLS: dict[str, Callable[[str], Facts]] = {
    "read": lambda path: {"data .": attempt(facts.data, path)},
    "head": lambda path: {"data .": attempt(_head, path)},
    "tail": lambda path: {"data .": attempt(_tail, path)},
    "stat": lambda path: {"attributes .": attempt(facts.attributes, path), "links .": attempt(facts.links, path)},
    "getfattr": lambda path: {"xattrs .": attempt(facts.xattrs, path)},
    "getfacl": lambda path: {"acl .": attempt(facts.posix_acls, path)},
    "nfs4_getfacl": lambda path: {"acl .": attempt(_nfs4_acl, path)},
    "access": _access,
    "ls": _list,
    "ls-lR": _walk,
}
