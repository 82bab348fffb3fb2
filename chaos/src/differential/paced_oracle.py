"""Checks the steps of a paced sequence. It does no I/O, reads no clock, and knows none of the manual's exceptions.

A step has three results: through Forebay, on the direct mount, and in a local directory. Wherever the last two agree,
the first must be the same. The only allowance is the purpose of `read-mostly`: an NFSv4 client may read an earlier
version of a small file. Nothing is allowed for the tree at the filer.
"""

from dataclasses import dataclass
from typing import Literal, NamedTuple

from content import size_of
from facts import Facts
from oracle import MAX_SMALL_FILE_BYTES, Difference, compare
from script import Step
from settings import Volume


class Results(NamedTuple):
    cached: Facts
    direct: Facts
    local: Facts


@dataclass(frozen=True)
class Verdict:
    differences: tuple[Difference, ...] = ()
    # False if the client's own cache has misled it on the direct mount, which then proves nothing.
    counts: bool = True


def check(results: Results) -> Verdict:
    """Checks a tree at the filer, or the outcome of a change."""
    if results.direct != results.local:
        return Verdict(counts=False)
    return Verdict(tuple(compare(results.cached, results.direct)))


class Reads:
    """Checks what the clients of one sequence look at."""

    def __init__(self, volume: Volume) -> None:
        self._volume = volume
        # The small files that the tree has had, by path.
        self._small: dict[str, set[str]] = {}
        # What each `hold` has opened, by client and path. A client is misled by its own cache.
        self._holds: dict[tuple[str, str], Literal["current", "outdated", "misled"]] = {}

    def record(self, tree: Facts) -> None:
        """Takes note of a snapshot."""
        for key, value in tree.items():
            size = size_of(value)
            if key.startswith("data ./") and size is not None and size <= MAX_SMALL_FILE_BYTES:
                self._small.setdefault(key.removeprefix("data ./"), set()).add(value)

    def check(self, step: Step, path: str, results: Results) -> Verdict:
        """`path` is the step's, relative to the tree and without variables or links."""
        verdict, holder = check(results), (step.actor, path)
        keeps_timeout = self._volume.effective_policy == "read-mostly" and step.version != "3"
        earlier = self._small.get(path, set()) if keeps_timeout else set()
        seen = next(iter(results.cached.values()))
        # The start of a file does not identify a version. After `hold`, `resume` shows whether it belongs to one.
        is_other_start = bool(verdict.differences) and size_of(seen) is not None
        if step.verb == "hold":
            self._holds[holder] = "misled" if not verdict.counts else "outdated" if is_other_start else "current"
        state = self._holds.pop(holder, "current") if step.verb == "resume" else "current"
        if state == "misled" or (is_other_start and (step.verb == "hold" or (step.verb == "head" and earlier))):
            return Verdict(counts=False)
        # An open of an earlier version may fail rather than mix.
        may_fail = state == "outdated" and bool(earlier) and seen in ("ESTALE", "EIO")
        if verdict.counts and (may_fail or (step.verb in ("read", "resume") and seen in earlier)):
            return Verdict()
        return verdict
