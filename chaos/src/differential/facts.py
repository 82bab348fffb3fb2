"""What an application can learn about a file, in a form that is equal for equal files of the two trees.

An observation maps keys of the form `ASPECT PATH` to values. The oracle checks each key separately.
"""

import errno
import os
import stat
import struct
import time
from collections.abc import Callable, Iterator
from typing import NamedTuple

from content import summarize

Facts = dict[str, str]

POSIX_ACLS = ("system.posix_acl_access", "system.posix_acl_default")
# A time this close to the present was set by the filer's clock, and so differs between the trees.
RECENT_SECONDS = 86_400
# The tags of ACL entries, from linux/posix_acl.h.
_OWNER, _USER, _OWNING_GROUP, _GROUP, _MASK, _OTHER = 1, 2, 4, 8, 16, 32
_ACL_VERSION = 2
# NFS lets an error of the kernel's own reach programs.
_ERROR_NAMES = {**errno.errorcode, 524: "ENOTSUPP"}


class Tree(NamedTuple):
    """A tree at the filer. Its paths start with `.`."""

    facts: Facts
    # These differ between twins.
    inodes: dict[str, int]
    # Those of the symbolic links.
    targets: dict[str, str]


def error_name(error: OSError) -> str:
    return _ERROR_NAMES.get(error.errno or 0, str(error))


def attempt(observe: Callable[[str], str], path: str) -> str:
    """Returns what `observe` says about a path, or the name of its error."""
    try:
        return observe(path)
    except OSError as error:
        return error_name(error)


def data(path: str) -> str:
    with open(path, "rb", buffering=0) as file:
        return summarize(file.readall())


def attributes(path: str) -> str:
    status = os.lstat(path)
    return describe(status) + (f" -> {os.readlink(path)!a}" if stat.S_ISLNK(status.st_mode) else "")


def describe(status: os.stat_result) -> str:
    text = f"{stat.filemode(status.st_mode)} {status.st_uid}:{status.st_gid}"
    if not stat.S_ISREG(status.st_mode):
        return text
    is_recent = abs(status.st_mtime - time.time()) < RECENT_SECONDS
    return f"{text}, {status.st_size} bytes, mtime {'recent' if is_recent else status.st_mtime_ns}"


def links(path: str) -> str:
    return str(os.lstat(path).st_nlink)


def xattrs(path: str) -> str:
    names = sorted(name for name in os.listxattr(path) if name.startswith("user."))
    return ", ".join(f"{name!a}: {summarize(os.getxattr(path, name))}" for name in names)


def posix_acls(path: str) -> str:
    """Returns what the access and default ACLs grant. The mask is applied, because NFSv4 cannot carry one."""
    # As in getfacl. Linux notices that its cached ACL is out of date only when it revalidates the attributes.
    os.stat(path)
    return "; ".join(_posix_acl(path, name) for name in POSIX_ACLS)


def _posix_acl(path: str, name: str) -> str:
    try:
        entries = list(struct.iter_unpack("<HHi", os.getxattr(path, name)[4:]))
    except OSError as error:
        if error.errno != errno.ENODATA:
            raise
        entries = []
    # Without named entries, an access ACL only repeats the mode.
    if name == POSIX_ACLS[0] and not any(tag in (_USER, _GROUP) for tag, _, _ in entries):
        return ""
    mask = next((granted for tag, granted, _ in entries if tag == _MASK), 7)
    parts = []
    for tag, granted, who in entries:
        label = {_OWNER: "u:", _USER: f"u:{who}", _OWNING_GROUP: "g:", _GROUP: f"g:{who}", _OTHER: "o:"}.get(tag)
        if label:
            parts.append(f"{label}:{granted if tag in (_OWNER, _OTHER) else granted & mask}")
    return ",".join(parts)


def encode_posix_acl(entries: str) -> bytes:
    """Returns the extended attribute for entries such as `u::7,u:1002:5,g::5,m::5,o::0`."""
    encoded = struct.pack("<I", _ACL_VERSION)
    for kind, who, granted in (entry.split(":") for entry in entries.split(",")):
        tags = {"u": _USER, "g": _GROUP} if who else {"u": _OWNER, "g": _OWNING_GROUP, "m": _MASK, "o": _OTHER}
        encoded += struct.pack("<HHi", tags[kind], int(granted), int(who or -1))
    return encoded


def descend(root: str, facts: Facts, below: str = ".") -> Iterator[tuple[str, bool]]:
    """Yields each path below `root` and whether it is a regular file. The result of each listing goes into `facts`."""
    try:
        with os.scandir(f"{root}/{below}") as listing:
            entries = [(each.name, each.is_dir(follow_symlinks=False), each.is_symlink()) for each in listing]
    except OSError as error:
        facts[f"listing {below}"] = error_name(error)
        return
    facts[f"listing {below}"] = "ok"
    for name, is_directory, is_link in sorted(entries):
        yield f"{below}/{name}", not is_directory and not is_link
        if is_directory:
            yield from descend(root, facts, f"{below}/{name}")


def inspect(root: str) -> Tree:
    """Returns everything about a tree at the filer."""
    tree = Tree({}, {}, {})
    facts = tree.facts
    for name, is_file in [(".", False), *descend(root, facts)]:
        path = f"{root}/{name}"
        status = os.lstat(path)
        facts[f"attributes {name}"], tree.inodes[name] = describe(status), status.st_ino
        if stat.S_ISLNK(status.st_mode):
            facts[f"target {name}"] = tree.targets[name] = os.readlink(path)
        else:
            facts |= {f"acl {name}": posix_acls(path), f"xattrs {name}": xattrs(path)}
        if is_file:
            facts |= {f"data {name}": data(path), f"links {name}": str(status.st_nlink)}
    return tree
