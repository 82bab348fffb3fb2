"""Carries out a lock sequence on the direct mount and then through Forebay, with real processes.

The sequence counts only if the direct mount agrees with the model in lock_oracle.py.
"""

import ctypes
import errno
import fcntl
import os
import signal
import struct
import time
import traceback
from collections.abc import Collection
from multiprocessing.connection import Connection, Pipe, wait
from typing import NoReturn

from facts import error_name
from lock_oracle import DENIED, OK, Trial, Violation
from oracle import Difference
from probes import acting_as
from run import STEP_LIMIT_SECONDS, Lab, Run
from script import LAST_BYTE, NOBODY, Lock, Process, Sequence
from settings import CACHED, DIRECT

# A signal that arrives before the call has no effect, so it is repeated at this interval.
SIGNAL_SECONDS = 0.5
_COMMANDS = {"try": fcntl.F_SETLK, "wait": fcntl.F_SETLKW, "test": fcntl.F_GETLK, "unlock": fcntl.F_SETLK}
_TYPES = {"shared": fcntl.F_RDLCK, "exclusive": fcntl.F_WRLCK, "": fcntl.F_UNLCK}
_OPERATIONS = {"shared": fcntl.LOCK_SH, "exclusive": fcntl.LOCK_EX, "": fcntl.LOCK_UN}

# Python's own functions would repeat an interrupted call.
_libc = ctypes.CDLL(None, use_errno=True)


class LockRun(Run):
    def __init__(self, sequence: Sequence, lab: Lab) -> None:
        super().__init__(sequence, lab)
        self._processes = sorted({step.process for step in sequence.steps if step.phase and step.actor != NOBODY})
        # Forking is safe only now, while no other thread works or has a file open.
        self._children = _Children(self._processes)

    def advance(self, phase: int) -> None:
        start = self._index
        try:
            try:
                self._try_tree(DIRECT, start)
            except Violation as violation:
                self.remark = f"LEFT OPEN: sequence {self.sequence.number}, on the direct mount: {violation}"
                self.counts["lock sequences left open"] += 1
                return
            self._try_tree(CACHED, start)
        except Violation as violation:
            self._fail([Difference(violation.subject, violation.seen, (violation.expected,))])
        finally:
            self._children.kill()

    def _try_tree(self, tree: str, start: int) -> None:
        self._index = start
        with self._working():
            self._children.paths = {each: self._path(each.client, tree, "$F") for each in self._processes}
        if self.has_ended:
            return
        trial = Trial(self._children, STEP_LIMIT_SECONDS)
        if tree == CACHED:
            self.counts = trial.counts
        for step in self.sequence.steps[start:]:
            trial.take(step)
            self._index += 1
        if tree == DIRECT:
            trial.abandon()
        else:
            self.counts["lock sequences"] += 1


class _Children:
    """Implements `lock_oracle.Processes`."""

    def __init__(self, processes: list[Process]) -> None:
        # Where each process sees the file.
        self.paths: dict[Process, str] = {}
        self._pids: dict[Process, int] = {}
        self._pipes: dict[Process, Connection] = {}
        self._cancelled: Process | None = None
        for process in processes:
            self._pipes[process], theirs = Pipe()
            with theirs:
                self._pids[process] = os.fork() or _serve(theirs, process.user)

    def send(self, process: Process, verb: str, lock: Lock | None) -> None:
        self._cancelled = process if verb == "cancel" else None
        if not self._cancelled:
            self._pipes[process].send((self.paths[process], verb, lock))

    def receive(self, processes: Collection[Process], seconds: float) -> tuple[Process, str] | None:
        pipes, deadline = {self._pipes[each]: each for each in processes}, time.monotonic() + seconds
        while True:
            left = max(0, deadline - time.monotonic())
            if self._cancelled:
                os.kill(self._pids[self._cancelled], signal.SIGUSR1)
            ready = wait(pipes, min(left, SIGNAL_SECONDS) if self._cancelled else left)
            for pipe, process in pipes.items():
                if pipe in ready:
                    return process, pipe.recv()
            if not left:
                return None

    def kill(self) -> None:
        for pid in self._pids.values():
            os.kill(pid, signal.SIGKILL)


def _serve(pipe: Connection, user: int) -> NoReturn:
    """Makes the calls of one process. It opens the file at the first call after a `close`."""
    try:
        signal.signal(signal.SIGUSR1, lambda *_: None)
        descriptors: dict[str, int] = {}
        with acting_as(user):
            while True:
                path, verb, lock = pipe.recv()
                try:
                    if path not in descriptors:
                        descriptors[path] = os.open(path, os.O_RDWR)
                    if verb == "close":
                        os.close(descriptors.pop(path))
                    outcome = _call(descriptors[path], verb, lock) if lock else OK
                except OSError as error:
                    outcome = error_name(error)
                pipe.send(outcome)
    except Exception:
        traceback.print_exc()
    finally:
        os._exit(1)


def _call(descriptor: int, verb: str, lock: Lock) -> str:
    length = 0 if lock.last == LAST_BYTE else lock.last - lock.first + 1
    record = ctypes.create_string_buffer(struct.pack("hhqqi4x", _TYPES[lock.mode], os.SEEK_SET, lock.first, length, 0))
    if lock.is_flock:
        result = _libc.flock(descriptor, _OPERATIONS[lock.mode] | (fcntl.LOCK_NB if verb == "try" else 0))
    else:
        result = _libc.fcntl(descriptor, _COMMANDS[verb], record)
    if result:
        return errno.errorcode[ctypes.get_errno()]
    return DENIED if verb == "test" and struct.unpack_from("h", record.raw)[0] != fcntl.F_UNLCK else OK
