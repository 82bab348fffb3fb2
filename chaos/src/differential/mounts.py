"""The NFS clients of a run, which all live in one guest, and their mounts.

    old-VERSION         mounted from its first use to the end. It keeps names, pages and delegations, but caches no
                        attributes, so any delay that it shows is Forebay's.
    new-VERSION         mounted with default options for one phase, under a new host name.
    reference-VERSION   mounts only the filer, and caches neither attributes nor names.
    other-3             like `old-3`, but with its own address, host name and lock daemons. Only lock sequences use it.
    a, b and c          the machines of ordered sequences, with any version and options. Each has its own address.
    workstation         mounts the filer for both trees, so that it uses the same files as the clients of Forebay.

A server takes each minor version for another client. The new clients also have a network namespace of their own,
because Linux would otherwise give them the old clients' sessions. Their NFSv3 locks are local.
"""

import ctypes
import os
import socket
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import shell
from script import HOSTS, VERSIONS, WORKSTATION_HOST, Machine
from settings import CACHED, DIRECT, FILER_ROOT, MOUNT_PORT, NFS_PORT, Addresses, Volume

# The directories below which the new clients mount start with this.
_NEW_MOUNTS = "/mnt/new-"
# The mount options by a client's host, and by the last part of its name.
_CACHING = {"old": ",actimeo=0", "other": ",actimeo=0", "reference": ",actimeo=0,lookupcache=none"}
_OPTIONS = {"": "", "noac": ",noac", "nolookupcache": ",lookupcache=none"}
# The network namespaces of the hosts that have lock daemons of their own.
_NETWORKS = {"other": "other", "b": "other", "c": "new"}
_CLONE_NEWNS, _CLONE_NEWUTS, _CLONE_NEWNET = 0x00020000, 0x04000000, 0x40000000

_libc = ctypes.CDLL(None, use_errno=True)


class MountError(Exception):
    """A mount failed."""


class Mounts:
    """Mounts each volume when a client first uses it."""

    def __init__(self, addresses: Addresses, spares: tuple[str, str]) -> None:
        """`spares` are unused addresses of the guest's /24 network, for the new clients and for `other-3`."""
        self.addresses = addresses
        self._phase = 0
        self._mounted: set[str] = set()
        self._locks: dict[str, threading.Lock] = {}
        self._hosts: dict[str, ThreadPoolExecutor] = {}
        for name, spare in zip(("new", "other"), spares, strict=True):
            shell.add_network(name, spare)
            self._hosts[name] = ThreadPoolExecutor(1, initializer=_become_host, initargs=(name,))
        # Those hosts have mount namespaces of their own, from which their mounts propagate.
        shell.check("mount --make-shared /mnt")
        shell.check(shell.START_LOCK_DAEMONS)

    def root(self, client: str, volume: Volume, tree: str, instance: int = 0) -> str:
        """Returns the directory in which a client sees one of a volume's trees. Raises `MountError`.

        The instances of a mount share no cache.
        """
        machine, point = Machine.parse(client), f"/mnt/{client}/{volume.name}/{tree}-{instance}"
        is_alias = tree == CACHED and volume.has_alias and machine.version == "4.1"
        with self._locks.setdefault(point, threading.Lock()):
            if point not in self._mounted:
                # A fresh thread may change its namespaces, so it must not be used again.
                with ThreadPoolExecutor(1) as fresh:
                    thread = self._hosts[_NETWORKS[machine.host]] if machine.host in _NETWORKS else fresh
                    thread.submit(self._mount, machine, volume, tree, point, is_alias).result()
                self._mounted.add(point)
        return point if is_alias else f"{point}/{tree}"

    def relayed_root(self, client: str, volume: Volume, tree: str, port: int) -> str:
        """As `root`, for a further machine whose NFS calls go to a port of the loopback address."""
        point = f"/mnt/relayed-{port}"
        with ThreadPoolExecutor(1) as fresh:
            fresh.submit(self._mount, Machine.parse(client), volume, tree, point, False, port).result()
        return f"{point}/{tree}"

    def server(self, client: str, volume: Volume, tree: str) -> str:
        """Returns the address at which a client mounts one of a volume's trees."""
        if tree == DIRECT or Machine.parse(client).host == WORKSTATION_HOST:
            return self.addresses.source(volume)
        return self.node(client, volume)

    def node(self, client: str, volume: Volume) -> str:
        """Returns the node of a client, or of one of `script.HOSTS`."""
        if volume.tier:
            return self.addresses.tier
        if volume.nodes == 1:
            return self.addresses.standalone
        host, _, version = client.partition("-")
        if host in HOSTS:
            return self.addresses.cluster[HOSTS.index(host)]
        turn = VERSIONS.index(version) + {"new": self._phase, "other": 1}.get(host, 0)
        return self.addresses.cluster[turn % len(self.addresses.cluster)]

    def start_phase(self, phase: int) -> None:
        """Unmounts the new clients of the previous phase."""
        self._phase = phase
        for point in [point for point in self._mounted if point.startswith(_NEW_MOUNTS)]:
            _check(_libc.umount(point.encode()), f"unmounting {point}")
            self._mounted.remove(point)

    def _mount(self, machine: Machine, volume: Volume, tree: str, point: str, is_alias: bool, relay: int = 0) -> None:
        version, server = machine.version, self.server(str(machine), volume, tree)
        path, mount_port = f"/{volume.name}{'-alias' if is_alias else ''}", NFS_PORT
        if server == self.addresses.source(volume) and version == "3":
            path, mount_port = FILER_ROOT + path, MOUNT_PORT
        options = f"addr=127.0.0.1,port={relay}" if relay else f"addr={server},port={NFS_PORT}"
        options += f",vers={version},proto=tcp,hard,nosharecache{_CACHING.get(machine.host, _OPTIONS[machine.option])}"
        if version == "3":
            options += f",mountproto=tcp,mountaddr={server},mountport={mount_port}"
            options += ",nolock" if relay or machine.host == "new" else ""
        else:
            options += ",clientaddr=0.0.0.0"
        if volume.ignores_case:
            # Linux does not know that two spellings are one name, and would keep the one that it did not change.
            options += ",lookupcache=none"
        if relay:
            _name_host(f"relayed{relay}")
        elif machine.host == "new":
            _enter("new", f"new{self._phase}")
        os.makedirs(point, exist_ok=True)
        source = f"{server}:{path}"
        result = _libc.mount(source.encode(), point.encode(), b"nfs", ctypes.c_ulong(0), options.encode())
        _check(result, f"mounting {source} with NFSv{version}")


def _name_host(name: str) -> None:
    """Gives the calling thread a host name, by which an NFSv4 server knows its mounts."""
    _check(_libc.unshare(_CLONE_NEWUTS), "unshare")
    socket.sethostname(name)


def _enter(network: str, host_name: str) -> None:
    """Moves the calling thread to a network namespace, and gives it a host name."""
    _name_host(host_name)
    with open(f"/run/netns/{network}") as namespace:
        _check(_libc.setns(namespace.fileno(), _CLONE_NEWNET), "setns")


def _become_host(network: str) -> None:
    _enter(network, network)
    # The kernel registers its lock manager at the socket in the /run of the thread that mounts.
    _check(_libc.unshare(_CLONE_NEWNS), "unshare")
    subprocess.run(["sh", "-ec", f"mount -t tmpfs tmpfs /run; {shell.START_LOCK_DAEMONS}"], check=True)


def _check(result: int, action: str) -> None:
    if result:
        raise MountError(f"{action}: {os.strerror(ctypes.get_errno())}")
