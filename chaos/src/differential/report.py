"""The text of a run's result: what was compared, what differed, and the scripts that repeat it."""

from collections import Counter
from itertools import groupby

from run import Failure
from script import Script

MAX_DIFFERENCES = 4
# What a generated script must have compared to count as passed.
REQUIRED = {
    "sequence": ("exact facts", "facts within a timeout", "mutations", "out-of-band changes", "final trees"),
    "locks": (
        "lock results",
        "granted lock waits",
        "cancelled lock waits",
        "lock cycles",
        "lock requests blocked at the workstation",
        "lock requests blocked by the workstation",
    ),
}
# For 100 ordered sequences. A seed that compares less has lost most of its sequences early.
REQUIRED_IF_ORDERED = {
    "ordered looks": 150,
    "ordered changes": 50,
    "ordered refusals": 1,
    "ordered steps after an out-of-band change": 80,
    "uses of open files": 50,
    "uses of files without a name": 2,
    "lost replies": 3,
    "sequences across a drain": 1,
}
# A seed has more ordered sequences than this, also on an emulated machine. A shorter script repeats differences.
MIN_GENERATED = 20
# The share of the lock sequences that must not be left open.
MIN_LOCK_SHARE = 0.75


def describe(script: Script, failures: list[Failure], counts: Counter[str]) -> str:
    """Lists the failures by kind, each kind with its shortest script, and ends with a line of counts."""
    parts = []
    for _, group in groupby(sorted(failures, key=lambda each: (each.kind, each.index)), lambda each: each.kind):
        shortest, *others = group
        parts.append(_describe_failure(script.kernel, shortest))
        parts.extend(map(_headline, others))
    compared = ", ".join(f"{count} {kind}" for kind, count in sorted(counts.items()))
    differing = len({failure.sequence.number for failure in failures})
    return "\n".join([*parts, f"{differing} of {len(script.sequences)} sequences differ; {compared}"])


def missing_coverage(script: Script, counts: Counter[str]) -> list[str]:
    """Returns what the run should have compared and did not. A single sequence owes nothing."""
    kinds = Counter(sequence.kind for sequence in script.sequences)
    if len(script.sequences) == 1:
        return []
    required = {name: 1.0 for kind in kinds for name in REQUIRED.get(kind, ()) if len(script.volumes) > 1}
    if kinds["ordered"] >= MIN_GENERATED:
        required |= {name: kinds["ordered"] * least // 100 for name, least in REQUIRED_IF_ORDERED.items()}
    required["lock sequences"] = kinds["locks"] * MIN_LOCK_SHARE
    return [name for name, least in required.items() if counts[name] < least]


def _headline(failure: Failure) -> str:
    sequence = failure.sequence
    is_final = failure.index == len(sequence.steps)
    place = "the final trees at the filer" if is_final else f"`{' '.join(str(sequence.steps[failure.index]).split())}`"
    where = f"sequence {sequence.number} of volume {sequence.volume.name}"
    return f"DIFFERENCE in {where}, in {place}\nkind: {failure.kind}"


def _describe_failure(kernel: str, failure: Failure) -> str:
    lines = [_headline(failure)]
    if failure.pending:
        lines.append(f"  changes not yet due: {', '.join(f'{age:.1f} s old' for age in failure.pending)}")
    # A listing that failed explains the names that are missing.
    causes_first = sorted(failure.differences, key=lambda each: not each.key.startswith(("listing", "complaint")))
    for difference in causes_first[:MAX_DIFFERENCES]:
        lines.append(f"  {ascii(difference.key)[1:-1]}")
        lines.append(f"    Forebay: {difference.seen}")
        lines.append(f"    direct:  {difference.allowed[0]}")
        lines.extend(f"    earlier: {value}" for value in difference.allowed[1:])
    if len(failure.differences) > MAX_DIFFERENCES:
        lines.append(f"  and {len(failure.differences) - MAX_DIFFERENCES} more")
    repeat = Script(kernel, (failure.sequence.until(failure.index),))
    return "\n".join([*lines, f"forebay-chaos differential --script /dev/stdin <<'END'\n{repeat}END\n"])
