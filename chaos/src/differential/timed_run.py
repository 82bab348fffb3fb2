"""Carries out a timed sequence on both trees, and checks each step against the oracle.

A step may follow an out-of-band change at once. The measured time between them decides which versions it may see.
"""

import time
from contextlib import suppress
from functools import partial

import oracle
import probes
import shell
from facts import Facts
from mounts import MountError
from open_files import OpenFiles
from oracle import Change, Difference, Probe
from run import Lab, Run, sleep_until
from script import NOBODY, PROBES, Sequence, Step
from settings import CACHED, DIRECT

# Two ticks of the filer's clock. Changes within one tick can leave equal attributes, which hides them on any mount.
TICK_SECONDS = 0.02
# A node distrusts a version for 2 s (docs/internals/data-path.md).
AGE_SECONDS = 2.2
# The steps that need both trees to look the same, and so wait until all out-of-band changes are due.
_SETTLING = ("settle", "sh", "refused", "hold", "lock")
_READING_WHOLE_FILES = ("read", "tail", "resume", "sh", *probes.TOOLS)


class TimedRun(Run):
    def __init__(self, sequence: Sequence, lab: Lab) -> None:
        super().__init__(sequence, lab)
        self._files = OpenFiles()
        self._changes: list[Change] = []
        # The results of probes on the direct mount since the last change.
        self._direct: dict[Probe, Facts] = {}
        # When each new client first looked at the sequence. It may cache what it saw for the rest of its phase.
        self._arrivals: dict[tuple[int, str], float] = {}

    def record_old_version(self, _phase: int) -> None:
        """Runs on the direct mount the probes that may still see the present state after the next change."""
        for step in self.sequence.steps[self._index :]:
            if step.verb in _SETTLING:
                break
            if step.verb in PROBES:
                with self._working():
                    self._probe_directly(step)

    def change_at_filer(self) -> None:
        step = self.sequence.steps[self._index]
        is_raced = False
        sleep_until(self._last_change + TICK_SECONDS)
        if step.verb in ("volume", "access-change"):
            self._lab.filer.check(step.argument)
        else:
            cached, direct, is_raced = self._lab.filer.change(self.sequence, step)
            self._expect_equal({"outcome": cached}, {"outcome": direct})
            self.counts["out-of-band changes"] += direct == "exit 0"
        self._last_change = time.monotonic()
        # A change of access to the volume leaves the trees as they are, and must apply to mutations at once.
        if step.verb != "access-change":
            self._changes.append(Change(step.verb, self._last_change, is_raced, self._direct))
            self._direct = {}
        self._index += 1

    def advance(self, phase: int) -> None:
        while step := self.next_step(phase):
            if step.verb == "age":
                sleep_until(self._last_change + AGE_SECONDS)
            if step.verb in _SETTLING:
                sleep_until(max((change.due(self.sequence.volume) for change in self._changes), default=0))
                self._changes.clear()
            if step.actor != NOBODY:
                with self._working():
                    self._act(step)
            self._index += 1
        if self.has_ended:
            self._files.close()

    def _act(self, step: Step) -> None:
        if step.verb in PROBES:
            self._probe(step)
        elif step.verb == "close":
            self._files.close()
        elif step.verb == "try-mount":
            # While a volume is not exported, a node may serve what it has cached or refuse it.
            with suppress(MountError):
                probes.observe("ls-lR", self._path(step.actor, CACHED, "."), step.user)
        else:
            self._act_on_both_trees(step)

    def _act_on_both_trees(self, step: Step) -> None:
        action = self._mutate if step.verb in ("sh", "refused") else self._use_descriptor
        sleep_until(self._last_change + TICK_SECONDS)
        cached, direct = (action(step, tree) for tree in (CACHED, DIRECT))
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
            self._fail(differences, (since - each.ended for each in pending))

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

    def _mutate(self, step: Step, tree: str) -> str:
        status, output = shell.run(step.argument, step.user, self._path(step.actor, tree, "."), self.sequence.name)
        if step.verb == "refused":
            # The errno depends on whether the client asks with ACCESS, whose result a node may have cached.
            return "refused" if status else "accepted"
        return shell.outcome(status, output)

    def _use_descriptor(self, step: Step, tree: str) -> str:
        return self._files.use(step, partial(self._path, step.actor, tree))
