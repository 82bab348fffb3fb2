"""Decides whether docs/consistency.md allows what a client saw through Forebay. It does no I/O and reads no clock.

Each fact must be what the direct mount shows now, or showed before an out-of-band change that is not yet due. So a file
is the old or the new version as a whole, and a name that existed throughout is listed and gives no error.
"""

from dataclasses import dataclass, field

from content import size_of
from facts import Facts
from probes import OPENS
from script import Step
from settings import Volume

ABSENT = "(nothing)"
# The one-second rule: a validation serves for that long. The other second is a margin.
RECENT_SECONDS = 2
# "An out-of-band change recalls it within the attribute timeout plus 4 s."
RECALL_SECONDS = 4
# "A change in the middle of a node's request" is visible "after the attribute timeout plus 3 s".
RACE_SECONDS = 3
# NFSv3 clients can "get mixed data from a file that they open up to 1 s after it was overwritten".
NFS3_OPEN_SECONDS = 1
CHUNK_BYTES = 1 << 20
# Under `read-mostly`, the one-second rule applies to the opens of larger files.
MAX_SMALL_FILE_BYTES = 256 << 10
_MISSING = "No such file or directory"
# What tools print if a name is gone, or a file has other attributes, when they come back to it. If that costs the copy
# a file that existed throughout, the fact about that file differs.
_NOTICES = (_MISSING, "vanished", "changed as we read it", "removed before we read it")

Probe = tuple[str, int, str, str]


def probe_of(step: Step) -> Probe:
    """Returns what determines a probe's result on an uncached mount."""
    return step.version, step.user, step.verb, step.argument


@dataclass(frozen=True)
class Change:
    """An out-of-band change."""

    # `rewrite` for the data of an existing file, `create` for a new name, and otherwise `publish`.
    verb: str
    ended: float
    # Whether the filer served a read meanwhile, which may have been a node's read of the unfinished change.
    is_raced: bool = False
    # What the probes that follow showed before it.
    before: dict[Probe, Facts] = field(default_factory=dict)

    def due(self, volume: Volume, step: Step | None = None) -> float:
        """Returns the time from which a probe must see the change. Without one, it is the time for all."""
        may_be_delegated = volume.has_delegations and (step is None or step.version != "3")
        timeout = volume.max_timeout + (RECALL_SECONDS if may_be_delegated else 0)
        if self.is_raced:
            return self.ended + timeout + RACE_SECONDS
        # The attributes of a directory do not show what happens to the export, or what is mounted on it.
        if step is None or self.verb == "volume":
            return self.ended + timeout
        before = self.before[probe_of(step)]
        is_default = volume.effective_policy == "close-to-open" and not may_be_delegated
        # The verb says only what the command was meant to do.
        was_missing = any(value == "ENOENT" or _MISSING in key for key, value in before.items())
        is_new_name = was_missing and step.verb in (*OPENS, "stat")
        # An old client may remember that the name was missing, for as long as the directory seems unchanged.
        if is_default and is_new_name and self.verb == "create" and step.is_by_new_client:
            return self.ended
        was_large = (size_of(before.get("data .", "")) or 0) > MAX_SMALL_FILE_BYTES
        # All clients have write access, so their names follow the one-second rule under `read-mostly` too.
        if step.verb == "ls" or is_new_name or (step.verb in OPENS and (is_default or was_large)):
            return self.ended + min(timeout, RECENT_SECONDS)
        return self.ended + timeout


@dataclass(frozen=True)
class Difference:
    key: str
    seen: str
    # The direct mount's value first.
    allowed: tuple[str, ...]


@dataclass
class Verdict:
    differences: list[Difference] = field(default_factory=list)
    # How many facts had the value of an older version, and how many the documented limits leave open.
    old: int = 0
    unchecked: int = 0


def compare(seen: Facts, direct: Facts) -> list[Difference]:
    """Compares two results that must be equal."""
    return check(seen, direct, []).differences


def check(seen: Facts, direct: Facts, older: list[Facts]) -> Verdict:
    """Compares a probe's result with the direct mount's, and with those of the `older` versions that may be visible."""
    verdict = Verdict()
    for key in sorted(seen.keys() | direct.keys()):
        value = seen.get(key, ABSENT)
        allowed = tuple(dict.fromkeys(version.get(key, ABSENT) for version in (direct, *older)))
        aspect = key.split()[0]
        if value in allowed:
            verdict.old += value != allowed[0]
        elif older and aspect == "complaint" and any(notice in key for notice in _NOTICES):
            verdict.unchecked += 1
        elif older and aspect == "links" and value.isdigit():
            # A name that was replaced may still lead to the old file, which has lost that link.
            verdict.unchecked += 1
        else:
            verdict.differences.append(Difference(key, value, allowed))
    return verdict


def may_repeat(seen: Facts, step: Step, pending: list[Change]) -> bool:
    """Whether a probe gets a second try, because "a listing of a removed directory can fail once with ESTALE"."""
    is_listing_stale = any(key.startswith("listing") and value == "ESTALE" for key, value in seen.items())
    is_walk_stale = step.verb not in OPENS and "complaint Stale file handle" in seen
    return any(change.verb == "publish" for change in pending) and (is_listing_stale or is_walk_stale)


@dataclass(frozen=True)
class Read:
    """The circumstances of a read that may have met two versions of a file."""

    step: Step
    started: float
    pending: list[Change]
    # Whether any client has read or written more than the start of a file before.
    follows_whole_read: bool
    # Whether the nodes serve the new version now that the read is over.
    is_change_known: bool

    def may_mix(self, difference: Difference) -> bool:
        """Whether one of the exceptions under "Reads across a change" applies."""
        overwrites = [change for change in self.pending if change.verb != "publish"]
        old_sizes = [size for size in map(size_of, difference.allowed[1:]) if size is not None]
        if not overwrites or not old_sizes or size_of(difference.seen) is None:
            return False
        if self.step.version == "3" and self.started < overwrites[-1].ended + NFS3_OPEN_SECONDS:
            return True
        may_be_wholly_cached = self.follows_whole_read or min(old_sizes) <= CHUNK_BYTES
        return may_be_wholly_cached and self.is_change_known
