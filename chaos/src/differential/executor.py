"""Takes a script's sequences through its phases.

All sequences go through the phases together, so that they share their waits. A phase starts with the timed sequences'
steps at the filer, while no client is active. The other steps of different sequences then run concurrently.

Lock sequences mostly wait, so they start in their phase and continue beside the later ones, until a node stops.
"""

import itertools
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from typing import TypeVar

import shrink
from filer import Filer
from host import Host
from lock_run import LockRun
from mounts import Mounts
from ordered_run import OrderedRun
from run import Lab, Run
from script import FILER, NODE_EVENTS, Script, Sequence
from timed_run import TimedRun

# Steps that run at once. More would only lengthen each, because the guest has one processor.
CONCURRENCY = 3

_RUNS: dict[str, Callable[[Sequence, Lab], Run]] = {"sequence": TimedRun, "ordered": OrderedRun, "locks": LockRun}
_Kind = TypeVar("_Kind", bound=Run)


def execute(script: Script, filer: Filer, mounts: Mounts, host: Host) -> list[Run]:
    """Returns the finished run of each sequence, or of the last variants if the script shrinks."""
    lab = Lab(filer, mounts, host, threading.Semaphore(CONCURRENCY))
    for volume in script.volumes:
        filer.create_volume(volume)
    # Phase 0 fills the volumes before any node has seen them.
    runs = _prepare(script.sequences, lab)
    if served := [volume for volume in script.volumes if volume.server == "ganesha"]:
        filer.start_ganesha(mounts.addresses.source(served[0]), served)
    host.start_nodes()
    if not _run_phases(runs, lab) or not script.shrinks:
        return runs
    numbers = itertools.count(max(each.number for each in script.sequences) + 1)

    def try_variants(variants: list[Sequence]) -> list[Run]:
        tried = _prepare(tuple(replace(each, number=next(numbers)) for each in variants), lab)
        _run_phases(tried, lab)
        return tried

    return shrink.shortest(runs, try_variants)


def _prepare(sequences: tuple[Sequence, ...], lab: Lab) -> list[Run]:
    runs = [_RUNS[each.kind](each, lab) for each in sequences]
    lab.filer.create_directories(sequences)
    for run in runs:
        run.prepare()
    return runs


def _run_phases(runs: list[Run], lab: Lab) -> bool:
    """Returns false if a step hangs."""
    timed = [run for run in runs if isinstance(run, TimedRun)]
    locking = [run for run in runs if isinstance(run, LockRun)]
    others = [run for run in runs if run not in locking]
    background = _Workers()
    steps = [step for run in runs for step in run.sequence.steps]
    for phase in sorted({step.phase for step in steps} - {0}):
        started = time.monotonic()
        lab.mounts.start_phase(phase)
        if any(step.phase == phase and step.verb in NODE_EVENTS for step in steps) and not background.join():
            return False
        background.start(locking, LockRun.advance, phase)
        while publishers := [run for run in timed if (step := run.next_step(phase)) and step.actor == FILER]:
            if not _run_concurrently(publishers, TimedRun.record_old_version, phase):
                return False
            lab.filer.wait_until_idle()
            for publisher in publishers:
                publisher.change_at_filer()
        if not _run_concurrently(others, lambda run, phase: run.advance(phase), phase):
            return False
        lab.host.end_phase()
        print(f"phase {phase} took {time.monotonic() - started:.1f} s", flush=True)
    if not background.join():
        return False
    for run in runs:
        run.compare_trees()
    return True


def _run_concurrently(runs: list[_Kind], work: Callable[[_Kind, int], None], phase: int) -> bool:
    workers = _Workers()
    workers.start(runs, work, phase)
    return workers.join()


class _Workers:
    """A thread for each run that has a step to take."""

    def __init__(self) -> None:
        self._threads: dict[Run, threading.Thread] = {}
        self._errors: list[Exception] = []

    def start(self, runs: list[_Kind], work: Callable[[_Kind, int], None], phase: int) -> None:
        def guarded(run: _Kind) -> None:
            try:
                work(run, phase)
            except Exception as error:
                self._errors.append(error)

        for run in [run for run in runs if run.next_step(phase)]:
            self._threads[run] = threading.Thread(target=guarded, args=(run,), daemon=True)
            self._threads[run].start()

    def join(self) -> bool:
        """Returns false if a step hangs, which ends the whole run. A worker's exception is raised again."""
        for thread in self._threads.values():
            while thread.is_alive():
                thread.join(1)
                if [run for run in self._threads if run.fail_if_hung()]:
                    return False
        if self._errors:
            raise self._errors[0]
        return True
