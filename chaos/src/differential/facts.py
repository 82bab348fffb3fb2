"""What an application can learn about a file, in a form that is equal for equal files of the two trees.

An observation maps keys of the form `ASPECT PATH` to values. The oracle checks each key separately.
"""

import errno
import os
import stat
import struct
import time
from collections.abc import Callable, Iterator

from content import summarize

Facts = dict[str, str]

POSIX_ACLS = ("system.posix_acl_access", "system.posix_acl_default")
# A time this close to the present was set by the filer's clock, and so differs between the trees.
RECENT_SECONDS = 86_400
# The tags of ACL entries, from linux/posix_acl.h.
_OWNER, _USER, _OWNING_GROUP, _GROUP, _MASK, _OTHER = 1, 2, 4, 8, 16, 32


def error_name(error: OSError) -> str:
    return errno.errorcode.get(error.errno or 0, str(error))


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
    text = f"{stat.filemode(status.st_mode)} {status.st_uid}:{status.st_gid}"
    if stat.S_ISLNK(status.st_mode):
        return f"{text} -> {os.readlink(path)!a}"
    if stat.S_ISDIR(status.st_mode):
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


def snapshot(root: str) -> Facts:
    """Returns everything about a tree at the filer."""
    facts: Facts = {}
    for name, is_file in descend(root, facts):
        path = f"{root}/{name}"
        facts[f"attributes {name}"] = attributes(path)
        if not os.path.islink(path):
            facts |= {f"acl {name}": posix_acls(path), f"xattrs {name}": xattrs(path)}
        if is_file:
            facts |= {f"data {name}": data(path), f"links {name}": links(path)}
    return facts
