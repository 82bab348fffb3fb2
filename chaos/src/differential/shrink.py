"""Shortens a sequence that differs. The variants of a round run together, and the shortest of the same kind goes on."""

from collections.abc import Callable
from dataclasses import replace
from random import Random

from run import Run
from script import PROBES, Sequence, Step
from settings import EVENTS

MAX_ROUNDS = 8
# Each lock sequence has its own processes, which must all fit into the guest.
MAX_VARIANTS = 20
# Any other step of a timed or lock sequence is part of a pair, or keeps it within what the oracle can check.
_OPTIONAL = (*PROBES, "sh", "lock", "rewrite", "create", "publish", "try", "wait", "test", "unlock", "cancel")


def shortest(runs: list[Run], execute: Callable[[list[Sequence]], list[Run]]) -> list[Run]:
    """Returns the run of the shortest variant that shows the kind of the last difference in `runs`."""
    found = [(run, failure) for run in runs for failure in run.failures]
    if not found:
        return runs
    best, goal = found[-1]
    random = Random(0)
    for _ in range(MAX_ROUNDS):
        shorter = variants(goal.sequence.until(goal.index), random)
        tried = execute(shorter) if shorter else []
        found = [(run, failure) for run in tried for failure in run.failures if failure.kind == goal.kind]
        if found:
            best, goal = min(found, key=lambda pair: pair[1].index)
        elif len(shorter) < MAX_VARIANTS:
            break
    best.failures = [goal]
    return [best]


def variants(sequence: Sequence, random: Random) -> list[Sequence]:
    """Returns copies that lack some of the steps before the last. If there are few, each step is missing from one."""
    if sequence.volume.name in EVENTS:
        # Copies would share the volume, and each would change it for all.
        return []
    steps = sequence.steps
    optional = [index for index, step in enumerate(steps[:-1]) if _is_optional(step, sequence)]
    omissions = [{index} for index in optional] if len(optional) < MAX_VARIANTS * 0.7 else []
    while optional and len(omissions) < MAX_VARIANTS:
        share = random.uniform(0.15, 0.8)
        omissions.append({index for index in optional if random.random() < share})
    kept = (_without_idle_waits([step for at, step in enumerate(steps) if at not in each]) for each in omissions)
    return [replace(sequence, steps=each) for each in dict.fromkeys(kept) if each != steps]


def _is_optional(step: Step, sequence: Sequence) -> bool:
    return sequence.kind == "ordered" or (step.phase > 0 and step.verb in _OPTIONAL)


def _without_idle_waits(steps: list[Step]) -> tuple[Step, ...]:
    """Drops each wait that the next step includes."""
    following = [step.verb for step in steps[1:]] + [""]
    idle = {("age", "age"), ("age", "settle"), ("settle", "settle")}
    return tuple(step for step, verb in zip(steps, following, strict=True) if (step.verb, verb) not in idle)
