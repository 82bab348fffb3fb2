"""What the runs of all kinds of sequences share: their progress, their counts, and their differences."""

import threading
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field

import oracle
from facts import Facts
from filer import Filer
from host import Host
from mounts import MountError, Mounts
from oracle import Difference
from script import Sequence, Step
from settings import CACHED, DIRECT

# A step that takes longer is taken to hang.
STEP_LIMIT_SECONDS = 120


@dataclass(frozen=True)
class Lab:
    """What all sequences of a script use."""

    filer: Filer
    mounts: Mounts
    host: Host
    # Limits the steps that run at once.
    slots: threading.Semaphore


@dataclass(frozen=True)
class Failure:
    sequence: Sequence
    # The index of the step that differed. It is the number of steps if the final trees differ.
    index: int
    # The word by which chaos/known-differences.txt would list it.
    kind: str
    differences: list[Difference]
    # The seconds from each out-of-band change that was not yet due to the step.
    pending: list[float] = field(default_factory=list)


class Run(ABC):
    """The progress of one sequence. One thread advances it at a time.

    A sequence ends at the first difference after which its trees may no longer be twins.
    """

    def __init__(self, sequence: Sequence, lab: Lab) -> None:
        self.sequence = sequence
        self.failures: list[Failure] = []
        self.has_ended = False
        # A line for the report that is no failure.
        self.remark = ""
        self.counts: Counter[str] = Counter()
        self._lab = lab
        self._index = 0
        self._busy_since: float | None = None
        self._last_change = 0.0

    @abstractmethod
    def advance(self, phase: int) -> None:
        """Carries out the phase's remaining steps."""

    def next_step(self, phase: int) -> Step | None:
        steps = self.sequence.steps[self._index :]
        return steps[0] if steps and steps[0].phase == phase and not self.has_ended else None

    def prepare(self) -> None:
        while step := self.next_step(0):
            outcomes = self._lab.filer.change(self.sequence, step)[:2]
            if outcomes != ("exit 0", "exit 0"):
                raise RuntimeError(f"cannot prepare sequence {self.sequence.number}: {step}: {outcomes}")
            self._index += 1
        self._last_change = time.monotonic()

    def compare_trees(self) -> None:
        if not self.has_ended:
            self._expect_equal(*(self._lab.filer.inspect(self.sequence, tree).facts for tree in (CACHED, DIRECT)))
            self.counts["final trees"] += 1

    def fail_if_hung(self) -> bool:
        started = self._busy_since
        if started is None or time.monotonic() - started < STEP_LIMIT_SECONDS:
            return False
        self._expect_equal({"outcome": f"no result after {STEP_LIMIT_SECONDS} s"}, {"outcome": "a result"})
        return True

    @contextmanager
    def _working(self, takes_slot: bool = True) -> Iterator[None]:
        """Surrounds the work of a step, which must not hang."""
        with self._lab.slots if takes_slot else nullcontext():
            self._note_progress()
            try:
                yield
            except MountError as error:
                self._expect_equal({"mount": str(error)}, {"mount": "ok"})
            self._busy_since = None

    def _note_progress(self) -> None:
        self._busy_since = time.monotonic()

    def _path(self, client: str, tree: str, path: str) -> str:
        root = self._lab.mounts.root(client, self.sequence.volume, tree)
        return f"{root}/{self.sequence.number}/{self.sequence.expand(path)}"

    def _expect_equal(self, cached: Facts, direct: Facts) -> None:
        if differences := oracle.compare(cached, direct):
            self._fail(differences)

    def _fail(self, differences: list[Difference], pending: Iterable[float] = ()) -> None:
        """Ends the sequence. The kind names the sort of sequence and the step's verb."""
        verbs = [step.verb for step in self.sequence.steps] + ["end"]
        kind = f"{self.sequence.kind}-{verbs[self._index]}"
        self.failures.append(Failure(self.sequence, self._index, kind, differences, list(pending)))
        self.has_ended = True


def sleep_until(moment: float) -> None:
    time.sleep(max(0, moment - time.monotonic()))
