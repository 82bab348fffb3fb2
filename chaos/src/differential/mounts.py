"""The NFS clients of a run, which all live in one guest, and their mounts.

    old-VERSION         mounted from its first use to the end. It keeps names, pages and delegations, but caches no
                        attributes, so any delay that it shows is Forebay's.
    new-VERSION         mounted with default options for one phase, under a new host name.
    reference-VERSION   mounts only the filer, and caches neither attributes nor names.

A server takes each minor version for another client. The new clients also have a network namespace of their own,
because Linux would otherwise give them the old clients' sessions.
"""

import ctypes
import os
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import shell
from filer import MOUNT_PORT
from script import VERSIONS
from settings import CACHED, DIRECT, FILER_ROOT, Volume

NFS_PORT = 2049
_CACHING = {"old": ",actimeo=0", "new": "", "reference": ",actimeo=0,lookupcache=none"}
_CLONE_NEWUTS, _CLONE_NEWNET = 0x04000000, 0x40000000

_libc = ctypes.CDLL(None, use_errno=True)


@dataclass(frozen=True)
class Addresses:
    filer: str
    standalone: str
    cluster: list[str]
    # An unused address of the same /24 network.
    new_clients: str


class MountError(Exception):
    """A mount failed."""


class Mounts:
    """Mounts each volume when a client first uses it."""

    def __init__(self, addresses: Addresses) -> None:
        self._addresses = addresses
        self._phase = 0
        self._mounted: set[str] = set()
        self._locks: dict[str, threading.Lock] = {}
        shell.check(
            "modprobe -d /run/kmod ipvlan; ip netns add new; ip link add new0 link eth0 netns new type ipvlan mode l2; "
            f"ip -n new address add {addresses.new_clients}/24 dev new0; ip -n new link set new0 up"
        )

    def root(self, client: str, volume: Volume, tree: str) -> str:
        """Returns the directory in which a client sees one of a volume's trees. Raises `MountError`."""
        point = f"/mnt/{client}/{volume.name}/{tree}"
        is_alias = tree == CACHED and volume.has_alias and client.endswith("4.1")
        with self._locks.setdefault(point, threading.Lock()):
            if point not in self._mounted:
                # The thread changes its namespaces, so it must not be used again.
                with ThreadPoolExecutor(1) as thread:
                    thread.submit(self._mount, client, volume, tree, point, is_alias).result()
                self._mounted.add(point)
        return point if is_alias else f"{point}/{tree}"

    def start_phase(self, phase: int) -> None:
        """Unmounts the new clients of the previous phase."""
        self._phase = phase
        for point in [point for point in self._mounted if point.startswith("/mnt/new-")]:
            _check(_libc.umount(point.encode()), f"unmounting {point}")
            self._mounted.remove(point)

    def _mount(self, client: str, volume: Volume, tree: str, point: str, is_alias: bool) -> None:
        age, version = client.split("-")
        path, mount_port = f"/{volume.name}{'-alias' if is_alias else ''}", NFS_PORT
        if tree == DIRECT:
            server, mount_port = self._addresses.filer, MOUNT_PORT
            path = FILER_ROOT + path if version == "3" else path
        elif volume.nodes == 1:
            server = self._addresses.standalone
        else:
            turn = VERSIONS.index(version) + (self._phase if age == "new" else 0)
            server = self._addresses.cluster[turn % len(self._addresses.cluster)]
        options = f"vers={version},addr={server},proto=tcp,port={NFS_PORT},hard,nosharecache{_CACHING[age]}"
        options += f",nolock,mountproto=tcp,mountport={mount_port}" if version == "3" else ",clientaddr=0.0.0.0"
        if volume.ignores_case:
            # Linux does not know that two spellings are one name, and would keep the one that it did not change.
            options += ",lookupcache=none"
        if age == "new":
            _check(_libc.unshare(_CLONE_NEWUTS), "unshare")
            socket.sethostname(f"new{self._phase}")
            with open("/run/netns/new") as namespace:
                _check(_libc.setns(namespace.fileno(), _CLONE_NEWNET), "setns")
        os.makedirs(point, exist_ok=True)
        source = f"{server}:{path}"
        result = _libc.mount(source.encode(), point.encode(), b"nfs", ctypes.c_ulong(0), options.encode())
        _check(result, f"mounting {source} with NFSv{version}")


def _check(result: int, action: str) -> None:
    if result:
        raise MountError(f"{action}: {os.strerror(ctypes.get_errno())}")
