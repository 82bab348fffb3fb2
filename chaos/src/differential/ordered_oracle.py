"""Compares the results of an ordered step, and names the kind of a difference. It does no I/O and reads no clock.

It knows none of the manual's exceptions: whatever differs from the direct mount is a difference.
"""

import re
from dataclasses import dataclass

from calls import OK
from client_caches import Situation
from facts import Facts
from oracle import Difference, compare
from script import NOBODY, Step
from settings import Volume

UNANSWERED = "no reply"
# What a step returned, and the tree at the filer if the step is a change.
Result = tuple[Facts, Facts]
# What a change gets if it has been made before.
_ALREADY_DONE = ("EEXIST", "ENOENT", "ENOTEMPTY")
_NO_LOCKS = ("ENOLCK", "ENOTSUPP")


@dataclass(frozen=True)
class Verdict:
    kind: str
    differences: list[Difference]
    # Whether the trees or the descriptors are no longer twins.
    ends_sequence: bool


def check(step: Step, volume: Volume, situation: Situation, seen: Result, direct: Result) -> Verdict | None:
    """Returns `None` if the results are equal."""
    returned, stored = (compare(*pair) for pair in zip(seen, direct, strict=True))
    if not returned and not stored:
        return None
    # An error explains the other differences.
    differences = sorted(returned + stored, key=lambda each: not _errors(each))
    kind = _family(volume, situation, differences[0]) or _spell_out(step, differences[0])
    return Verdict(kind, differences, step.is_change or step.verb == "open")


def _family(volume: Volume, situation: Situation, difference: Difference) -> str | None:
    """Returns the kind of a difference that has one cause under several verbs."""
    errors, flags = _errors(difference), situation.flags
    meets_other_object = situation.is_name_reused and all(error in _ALREADY_DONE for error in errors)
    if situation.is_retry and (difference.seen in _ALREADY_DONE or meets_other_object):
        return "retry-executed-again"
    if "lock" in flags and difference.seen in _NO_LOCKS and (volume.source == 3 or volume.connections == "1"):
        return "lock-refused"
    return None


def _spell_out(step: Step, difference: Difference) -> str:
    """Returns the verb and the error that Forebay gave, or else the aspect that differs."""
    verb = "-".join([step.verb, *(word for word in step.argument.split() if word in ("access", "default", "none"))])
    return f"{verb}-{difference.seen if difference.seen in _errors(difference) else difference.key.split()[0]}"


def _errors(difference: Difference) -> list[str]:
    return [value for value in (difference.seen, *difference.allowed) if re.fullmatch("E[A-Z0-9]+", value)]


def coverage(step: Step, situation: Situation, direct: Facts) -> list[str]:
    """Returns the counters of the report to which a compared step adds."""
    has_succeeded = direct.get("outcome") == OK
    is_held = step.verb in ("pread", "pwrite") and has_succeeded
    counters = {
        "ordered looks": not step.is_change and step.actor != NOBODY,
        "ordered changes": step.is_change and has_succeeded and not step.is_out_of_band,
        "ordered refusals": "EACCES" in direct.values(),
        "ordered steps after an out-of-band change": situation.follows_out_of_band_change,
        "uses of open files": is_held,
        "uses of files without a name": is_held and situation.is_nameless,
        "lost replies": direct.get("outcome") == UNANSWERED,
        "sequences across a drain": step.verb == "drain",
    }
    return [name for name, applies in counters.items() if applies]
