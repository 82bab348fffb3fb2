"""The filer's side of a run: a service in the server guest that carries out the client guest's requests.

A request and its reply are one line of JSON each. The service listens only in the run's own network namespace.
"""

import json
import os
import socket
import threading
import time
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any, TextIO

import calls
import facts
import ganesha
import shell
from facts import Facts, Tree
from script import OWNER, Sequence, Step
from settings import CACHED, DIRECT, FILER_ROOT, SQUASHING, Volume

PORT = 7000
# The filer counts as idle after this time without a read, and is not waited for longer than the limit.
IDLE_SECONDS, MAX_IDLE_WAIT_SECONDS = 0.25, 5
# A request that takes longer is taken to hang.
REQUEST_LIMIT_SECONDS = 240
# The clock of file times, from linux/time.h, and how often it is read until it has ticked.
_CLOCK_REALTIME_COARSE, _TICK_POLL_SECONDS = 5, 0.002
# The numbers of READ, READDIR and their variants in RFC 1813, RFC 8881 and RFC 7862.
_READS = {"proc3": (6, 16, 17), "proc4ops": (25, 26, 68)}


def make_disk(directory: str, ignores_case: bool = False) -> str:
    """Returns a command that mounts a new file system."""
    mkfs = "mkfs.xfs -q -n version=ci" if ignores_case else "mkfs.ext4 -q -b 4096 -N 8000 -O ^has_journal"
    return f"i=$(mktemp); truncate -s 400M $i; {mkfs} $i; mount -o loop $i {directory}"


def export(volume: Volume, access: str) -> str:
    """Returns a command that exports a volume `rw` or `ro`."""
    options = f"{access},{SQUASHING[volume.squash][0]},{'' if volume.subtree_check else 'no_'}subtree_check,crossmnt"
    return f"exportfs -o {options} '*:{FILER_ROOT}/{volume.name}'"


def unexport(volume: Volume) -> str:
    return f"exportfs -u '*:{FILER_ROOT}/{volume.name}'"


class Filer:
    """The client guest's connections to the service. Each request that is under way has its own."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._idle: SimpleQueue[TextIO] = SimpleQueue()

    def create_volume(self, volume: Volume) -> None:
        root = f"{FILER_ROOT}/{volume.name}"
        # Nobody may list the parents, so prefetching for one sequence does not refresh what another has cached.
        trees = f"mkdir -m 711 {root}/{CACHED} {root}/{DIRECT}; chmod 711 {root}"
        exported = export(volume, "rw") if volume.server == "linux" else ":"
        self.check(f"mkdir {root}; {make_disk(root, volume.ignores_case)}; {trees}; {exported}")

    def create_directories(self, sequences: tuple[Sequence, ...]) -> None:
        directories = " ".join(_directory(each, tree) for each in sequences for tree in (CACHED, DIRECT))
        self.check(f"install -d -o {OWNER} -g {OWNER} {directories}")

    def start_ganesha(self, address: str, volumes: list[Volume]) -> None:
        self._call("ganesha", address, ganesha.configuration(volumes))

    def check(self, command: str) -> None:
        """Runs a command once, as root. Raises `RuntimeError` if it fails."""
        self._call("check", command)

    def change(self, sequence: Sequence, step: Step) -> tuple[str, str, bool]:
        """Returns a command's outcome in each tree, and whether the filer served any read while it ran in the first."""
        arguments = (step.argument, step.user, os.fsdecode(sequence.name))
        cached, is_raced = self._call("change", _directory(sequence, CACHED), *arguments)
        direct, _ = self._call("change", _directory(sequence, DIRECT), *arguments)
        return cached, direct, is_raced

    def take(self, sequence: Sequence, tree: str, step: Step) -> Facts:
        """Carries out an ordered step on the filer's own disk."""
        directory = _directory(sequence, tree)
        if step.verb == "sh":
            return {"outcome": self._call("change", directory, step.argument, step.user, os.fsdecode(sequence.name))[0]}
        return dict(self._call("call", step.verb, sequence.arguments(step, directory), step.user))

    def inspect(self, sequence: Sequence, tree: str) -> Tree:
        """Returns a tree. The next change will have a later time, since no client could notice it otherwise."""
        return Tree(*self._call("inspect", _directory(sequence, tree)))

    def wait_until_idle(self) -> None:
        """Waits for the nodes to finish prefetching."""
        self._call("idle")

    def _call(self, *request: object) -> Any:
        try:
            stream = self._idle.get_nowait()
        except Empty:
            stream = socket.create_connection((self._address, PORT), REQUEST_LIMIT_SECONDS).makefile("rw")
        try:
            print(json.dumps(request), file=stream, flush=True)
            reply = json.loads(stream.readline())
        except TimeoutError:
            raise RuntimeError(f"the filer did not answer {request} within {REQUEST_LIMIT_SECONDS} s") from None
        self._idle.put(stream)
        if "error" in reply:
            raise RuntimeError(f"at the filer: {reply['error']}")
        return reply["result"]


def serve(address: str) -> None:
    """Answers the requests of one client guest."""
    with socket.create_server((address, PORT)) as listener:
        print("MARK serving", flush=True)
        while True:
            threading.Thread(target=_serve_connection, args=(listener.accept()[0],), daemon=True).start()


def _serve_connection(connection: socket.socket) -> None:
    with connection, connection.makefile("r") as requests:
        for line in requests:
            try:
                reply = {"result": _answer(json.loads(line))}
            except (OSError, RuntimeError) as error:
                reply = {"error": str(error)}
            connection.sendall(json.dumps(reply).encode() + b"\n")


def _answer(request: list[Any]) -> object:
    match request:
        case ["check", command]:
            shell.check(command)
        case ["change", directory, command, user, name]:
            before = _count_reads()
            outcome = shell.outcome(*shell.run(command, user, directory, os.fsencode(name)))
            return outcome, _count_reads() != before
        case ["call", verb, arguments, user]:
            return calls.change(verb, arguments, user)
        case ["inspect", directory]:
            arrival = time.clock_gettime_ns(_CLOCK_REALTIME_COARSE)
            tree = facts.inspect(directory)
            while time.clock_gettime_ns(_CLOCK_REALTIME_COARSE) == arrival:
                time.sleep(_TICK_POLL_SECONDS)
            return tree
        case ["ganesha", address, configuration]:
            ganesha.start(address, configuration)
        case ["idle"]:
            deadline, before = time.monotonic() + MAX_IDLE_WAIT_SECONDS, -1
            while before != (before := _count_reads()) and time.monotonic() < deadline:
                time.sleep(IDLE_SECONDS)
        case _:
            raise RuntimeError(f"unknown request {request}")
    return None


def _count_reads() -> int:
    rows = [line.split() for line in Path("/proc/net/rpc/nfsd").read_text().splitlines()]
    # A row has its name, the number of its counters, and the counters.
    return sum(int(row[2 + number]) for row in rows for number in _READS.get(row[0], ()))


def _directory(sequence: Sequence, tree: str) -> str:
    return f"{FILER_ROOT}/{sequence.volume.name}/{tree}/{sequence.number}"
