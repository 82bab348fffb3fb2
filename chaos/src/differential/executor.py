"""Carries out a script's sequences on both trees, and checks each step against the oracle.

All sequences go through the phases together, so that they share their waits. A phase starts with the steps at the
filer, while no client is active. The clients' steps of different sequences then run concurrently. A sequence ends at
its first difference, since its trees may no longer be twins.
"""

import fcntl
import os
import struct
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

import oracle
import probes
import shell
from content import BLOCK_BYTES, summarize
from facts import Facts, error_name
from filer import Filer
from mounts import MountError, Mounts
from oracle import Change, Difference, Probe
from script import FILER, NOBODY, PROBES, Script, Sequence, Step
from settings import CACHED, DIRECT

# Steps that run at once. More would only lengthen each, because the guest has one processor.
CONCURRENCY = 3
# A step that takes longer is taken to hang.
STEP_LIMIT_SECONDS = 120
# Two ticks of the filer's clock. Changes within one tick can leave equal attributes, which hides them on any mount.
TICK_SECONDS = 0.02
# A node distrusts a version for 2 s (docs/decisions/0008-tentative-versions.md).
AGE_SECONDS = 2.2
# The steps that need both trees to look the same, and so wait until all out-of-band changes are due.
_SETTLING = ("settle", "sh", "refused", "hold", "lock")
_READING_WHOLE_FILES = ("read", "tail", "resume", "sh", *probes.TOOLS)
_LOCK_TYPES = {"read": fcntl.F_RDLCK, "write": fcntl.F_WRLCK, "none": fcntl.F_UNLCK}


@dataclass(frozen=True)
class Failure:
    sequence: Sequence
    # The index of the step that differed. It is the number of steps if the final trees differ.
    index: int
    differences: list[Difference]
    # The seconds from each out-of-band change that was not yet due to the step.
    pending: list[float]


def execute(script: Script, filer: Filer, mounts: Mounts, wait_for_nodes: Callable[[], None]) -> list["Run"]:
    """Returns the finished run of each sequence. Phase 0 fills the volumes before any node has seen them."""
    slots = threading.Semaphore(CONCURRENCY)
    runs = [Run(sequence, filer, mounts, slots) for sequence in script.sequences]
    for volume in script.volumes:
        filer.create_volume(volume, [sequence for sequence in script.sequences if sequence.volume == volume])
    for run in runs:
        run.prepare()
    wait_for_nodes()
    for phase in sorted({step.phase for sequence in script.sequences for step in sequence.steps} - {0}):
        started = time.monotonic()
        mounts.start_phase(phase)
        while publishers := [run for run in runs if (step := run.next_step(phase)) and step.actor == FILER]:
            if not _run_concurrently(publishers, Run.record_old_version, phase):
                return runs
            filer.wait_until_idle()
            for run in publishers:
                run.change_at_filer()
        if not _run_concurrently(runs, Run.use_clients, phase):
            return runs
        print(f"phase {phase} took {time.monotonic() - started:.1f} s", flush=True)
    for run in runs:
        run.compare_trees()
    return runs


def _run_concurrently(runs: list["Run"], work: Callable[["Run", int], None], phase: int) -> bool:
    """Returns false if a step hangs, which ends the whole run. A worker's exception is raised again."""
    errors: list[Exception] = []

    def guarded(run: Run) -> None:
        try:
            work(run, phase)
        except Exception as error:
            errors.append(error)

    threads = [threading.Thread(target=guarded, args=(run,), daemon=True) for run in runs if run.next_step(phase)]
    for thread in threads:
        thread.start()
    for thread in threads:
        while thread.is_alive():
            thread.join(1)
            if [run for run in runs if run.fail_if_hung()]:
                return False
    if errors:
        raise errors[0]
    return True


class Run:
    """The progress of one sequence. One thread advances it at a time."""

    def __init__(self, sequence: Sequence, filer: Filer, mounts: Mounts, slots: threading.Semaphore) -> None:
        self.sequence = sequence
        self.failure: Failure | None = None
        self.counts: Counter[str] = Counter()
        self._filer, self._mounts, self._slots = filer, mounts, slots
        self._index = 0
        self._busy_since: float | None = None
        self._last_change = 0.0
        self._changes: list[Change] = []
        # The results of probes on the direct mount since the last change.
        self._direct: dict[Probe, Facts] = {}
        # When each new client first looked at the sequence. It may cache what it saw for the rest of its phase.
        self._arrivals: dict[tuple[int, str], float] = {}
        # Open files by client, path and tree.
        self._files: dict[tuple[str, str, str], int] = {}

    def next_step(self, phase: int) -> Step | None:
        steps = self.sequence.steps[self._index :]
        return steps[0] if steps and steps[0].phase == phase and not self.failure else None

    def prepare(self) -> None:
        while step := self.next_step(0):
            outcomes = self._filer.change(self.sequence, step)[:2]
            if outcomes != ("exit 0", "exit 0"):
                raise RuntimeError(f"cannot prepare sequence {self.sequence.number}: {step}: {outcomes}")
            self._index += 1
        self._last_change = time.monotonic()

    def record_old_version(self, _phase: int) -> None:
        """Runs on the direct mount the probes that may still see the present state after the next change."""
        for step in self.sequence.steps[self._index :]:
            if step.verb in _SETTLING:
                break
            if step.verb in PROBES:
                with self._slots:
                    self._busy_since = time.monotonic()
                    self._probe_directly(step)
                    self._busy_since = None

    def change_at_filer(self) -> None:
        step = self.sequence.steps[self._index]
        is_raced = False
        _sleep_until(self._last_change + TICK_SECONDS)
        if step.verb in ("volume", "access-change"):
            self._filer.check(step.argument)
        else:
            cached, direct, is_raced = self._filer.change(self.sequence, step)
            self._expect_equal({"outcome": cached}, {"outcome": direct})
            self.counts["out-of-band changes"] += direct == "exit 0"
        self._last_change = time.monotonic()
        # A change of access to the volume leaves the trees as they are, and must apply to mutations at once.
        if step.verb != "access-change":
            self._changes.append(Change(step.verb, self._last_change, is_raced, self._direct))
            self._direct = {}
        self._index += 1

    def use_clients(self, phase: int) -> None:
        while step := self.next_step(phase):
            if step.verb == "age":
                _sleep_until(self._last_change + AGE_SECONDS)
            if step.verb in _SETTLING:
                _sleep_until(max((change.due(self.sequence.volume) for change in self._changes), default=0))
                self._changes.clear()
            if step.actor != NOBODY:
                with self._slots:
                    self._busy_since = time.monotonic()
                    try:
                        self._act(step)
                    except MountError as error:
                        self._expect_equal({"mount": str(error)}, {"mount": "ok"})
                    self._busy_since = None
            self._index += 1
        if self.failure:
            self._close_files()

    def compare_trees(self) -> None:
        if not self.failure:
            self._expect_equal(*(self._filer.snapshot(self.sequence, tree) for tree in (CACHED, DIRECT)))
            self.counts["final trees"] += 1

    def fail_if_hung(self) -> bool:
        started = self._busy_since
        if started is None or time.monotonic() - started < STEP_LIMIT_SECONDS:
            return False
        self._expect_equal({"outcome": f"no result after {STEP_LIMIT_SECONDS} s"}, {"outcome": "a result"})
        return True

    def _act(self, step: Step) -> None:
        if step.verb in PROBES:
            self._probe(step)
        elif step.verb == "close":
            self._close_files()
        elif step.verb == "try-mount":
            # While a volume is not exported, a node may serve what it has cached or refuse it.
            with suppress(MountError):
                probes.observe("ls-lR", self._path(step.actor, CACHED, "."), step.user)
        else:
            self._act_on_both_trees(step)

    def _act_on_both_trees(self, step: Step) -> None:
        actions = {"sh": self._mutate, "refused": self._mutate, "lock": self._lock}
        action = (actions | {"hold": self._hold, "resume": self._resume})[step.verb]
        _sleep_until(self._last_change + TICK_SECONDS)
        cached, direct = (self._attempt(action, step, tree) for tree in (CACHED, DIRECT))
        if step.verb == "resume" and cached == "ESTALE" and oracle.may_lose_open_file(self.sequence.volume, direct):
            self.counts["facts left open"] += 1
            return
        self._expect_equal({"outcome": cached}, {"outcome": direct})
        if step.verb == "sh":
            self._last_change, self._direct = time.monotonic(), {}
            self.counts["mutations" if direct == "exit 0" else "refused mutations"] += 1
        elif step.verb == "lock":
            self.counts["locks" if direct == "ok" else "refused locks"] += 1
        elif step.verb == "resume":
            self.counts["files kept open"] += " bytes " in direct

    def _probe(self, step: Step) -> None:
        volume = self.sequence.volume
        path = self._path(step.actor, CACHED, step.argument)
        since = time.monotonic()
        if step.is_by_new_client:
            since = self._arrivals.setdefault((step.phase, step.actor), since)
        pending = [change for change in self._changes if since < change.due(volume, step)]
        seen = probes.observe(step.verb, path, step.user)
        if oracle.may_repeat(seen, step, pending):
            self.counts["repeated listings"] += 1
            # Linux revalidates a directory that is opened by its name, but not one that is opened as `.`.
            probes.observe("ls", path, step.user)
            seen = probes.observe(step.verb, path, step.user)
        if any(change.is_raced for change in pending):
            self.counts["facts left open"] += len(seen)
            return
        older = [change.before[oracle.probe_of(step)] for change in pending]
        verdict = oracle.check(seen, self._probe_directly(step), older)
        differences = [each for each in verdict.differences if not self._may_mix(step, since, pending, each)]
        unchecked = verdict.unchecked + len(verdict.differences) - len(differences)
        self.counts["facts within a timeout" if pending else "exact facts"] += len(seen) - unchecked
        self.counts.update({"of an old version": verdict.old, "facts left open": unchecked})
        if differences:
            self.failure = Failure(self.sequence, self._index, differences, [since - each.ended for each in pending])

    def _may_mix(self, step: Step, started: float, pending: list[Change], difference: Difference) -> bool:
        aspect, _, name = difference.key.partition(" ")
        if aspect != "data" or not pending:
            return False
        # An NFSv3 client has no delegation that could hide what the nodes know.
        places = (self._path("old-3", CACHED, step.argument), self._path("reference-3", DIRECT, step.argument))
        cached, direct = (probes.observe("read", place + name.removeprefix("."), step.user) for place in places)
        earlier = self.sequence.steps[: self._index]
        follows_whole_read = any(each.verb in _READING_WHOLE_FILES for each in earlier)
        return oracle.Read(step, started, pending, follows_whole_read, cached == direct).may_mix(difference)

    def _probe_directly(self, step: Step) -> Facts:
        probe = oracle.probe_of(step)
        if probe not in self._direct:
            path = self._path(f"reference-{step.version}", DIRECT, step.argument)
            self._direct[probe] = probes.observe(step.verb, path, step.user)
        return self._direct[probe]

    @staticmethod
    def _attempt(action: Callable[[Step, str], str], step: Step, tree: str) -> str:
        try:
            return action(step, tree)
        except OSError as error:
            return error_name(error)

    def _mutate(self, step: Step, tree: str) -> str:
        status, output = shell.run(step.argument, step.user, self._path(step.actor, tree, "."), self.sequence.name)
        if step.verb == "refused":
            # The errno depends on whether the client asks with ACCESS, whose result a node may have cached.
            return "refused" if status else "accepted"
        return shell.outcome(status, output)

    def _hold(self, step: Step, tree: str) -> str:
        return summarize(os.read(self._open(step, step.argument, tree, os.O_RDONLY), BLOCK_BYTES))

    def _resume(self, step: Step, tree: str) -> str:
        descriptor = self._files.pop((step.actor, step.argument, tree), -1)
        if descriptor < 0:
            return "not open"
        with probes.acting_as(step.user), open(descriptor, "rb", buffering=0) as file:
            return summarize(file.readall())

    def _lock(self, step: Step, tree: str) -> str:
        kind, start, length, path = step.argument.split(maxsplit=3)
        request = struct.pack("hhqqi4x", _LOCK_TYPES[kind], os.SEEK_SET, int(start), int(length), 0)
        fcntl.fcntl(self._open(step, path, tree, os.O_RDWR), fcntl.F_OFD_SETLK, request)
        return "ok"

    def _open(self, step: Step, path: str, tree: str, flags: int) -> int:
        key = (step.actor, path, tree)
        if key not in self._files:
            absolute = self._path(step.actor, tree, path)
            with probes.acting_as(step.user):
                self._files[key] = os.open(absolute, flags)
        return self._files[key]

    def _close_files(self) -> None:
        while self._files:
            with suppress(OSError):
                os.close(self._files.popitem()[1])

    def _path(self, client: str, tree: str, path: str) -> str:
        name = self.sequence.name
        path = os.fsdecode(name.swapcase()).join(part.replace("$F", os.fsdecode(name)) for part in path.split("$G"))
        return f"{self._mounts.root(client, self.sequence.volume, tree)}/{self.sequence.number}/{path}"

    def _expect_equal(self, cached: Facts, direct: Facts) -> None:
        if differences := oracle.compare(cached, direct):
            self.failure = Failure(self.sequence, self._index, differences, [])


def _sleep_until(moment: float) -> None:
    time.sleep(max(0, moment - time.monotonic()))
