"""Sequences of steps, and the text in which they are generated, printed and repeated (docs/internals/chaos.md)."""

import os
import re
from dataclasses import dataclass, fields, replace
from typing import Any, NamedTuple
from urllib.parse import quote_from_bytes, unquote_to_bytes

from settings import Volume

FILER = "filer"
# The actor of a step that only waits.
NOBODY = "-"
OWNER, TEAM_MEMBER, OTHER_USER = 1000, 1001, 1002
TEAM = 3001
GROUPS = {0: 0, OWNER: OWNER, TEAM_MEMBER: TEAM, OTHER_USER: OTHER_USER}
VERSIONS = ("4.2", "4.1", "3")
PROBES = tuple("read head tail stat access getfattr getfacl nfs4_getfacl ls ls-lR cp cp-r rsync tar".split())
CLIENTS = tuple(f"{age}-{version}" for age in ("old", "new") for version in VERSIONS)
NFS4_CLIENTS = ("old-4.2", "old-4.1")
LOCK_CLIENTS = ("old-4.2", "old-4.1", "old-3", "other-3")
# The machines of ordered sequences. In a cluster, each is at another node.
HOSTS = ("a", "b", "c")
MOUNT_OPTIONS = ("", "noac", "nolookupcache")
# The machine that mounts the filer for both trees.
WORKSTATION_HOST = "workstation"
WORKSTATION = f"{WORKSTATION_HOST}-4.2"
# The verbs of ordered sequences, with their parameters.
CHANGES = {
    **dict.fromkeys(("create", "create-new", "append", "setfattr"), "PATH DATA"),
    **dict.fromkeys(("copy", "rename", "link", "nfs4_copyacl"), "PATH PATH"),
    **dict.fromkeys(("unlink", "mkdir", "rmdir"), "PATH"),
    **dict.fromkeys(("truncate", "touch"), "PATH NUMBER"),
    "patch": "PATH NUMBER DATA",
    "symlink": "NAME PATH",
    "chmod": "PATH MODE",
    "chown": "PATH NUMBER NUMBER",
    "setfacl": "PATH TYPE ACL",
}
DESCRIPTOR_CALLS = {
    "open": "FLAGS PATH",
    "pread": "NUMBER",
    "pwrite": "NUMBER DATA",
    "fstat": "",
    "put": "NAME DATA",
    "close": "",
}
NODE_EVENTS = {"refresh": "", "drain": "HOST", "kill": "HOST"}
# The changes that take one call, whose reply can be lost.
SINGLE_CALLS = ("rename", "link", "symlink", "unlink", "mkdir", "rmdir")
_PARAMETERS = CHANGES | DESCRIPTOR_CALLS | NODE_EVENTS | dict.fromkeys(PROBES, "PATH")
DATA = r"[a-z]-\d+"
_PATTERNS = {
    "PATH": r"\S+",
    "NAME": r"[^\s/]+",
    "DATA": DATA,
    "NUMBER": r"\d+",
    "MODE": r"[0-7]+",
    "TYPE": "access|default",
    "ACL": r"none|([ugmo]:\d*:[0-7],?)+",
    "FLAGS": "rw?(,(append|direct|mmap|lock|directory))*",
    "HOST": "|".join(HOSTS),
}
# The greatest file offset.
LAST_BYTE = (1 << 63) - 1
_TIMED_VERBS: dict[str, tuple[str, ...]] = {
    FILER: ("rewrite", "create", "publish", "volume", "access-change"),
    NOBODY: ("age", "settle"),
    **dict.fromkeys(CLIENTS, (*PROBES, "sh", "refused", "hold", "resume", "lock", "close", "try-mount")),
}
_ORDERED_VERBS: dict[str, tuple[str, ...]] = {
    FILER: ("sh", *CHANGES),
    NOBODY: tuple(NODE_EVENTS),
    **{
        "-".join(filter(None, [host, version, option])): (*PROBES, *CHANGES, *DESCRIPTOR_CALLS, "sh", "unanswered")
        for host in (*HOSTS, WORKSTATION_HOST)
        for version in VERSIONS
        for option in MOUNT_OPTIONS
    },
}
_LOCK_VERBS: dict[str, tuple[str, ...]] = {
    FILER: ("sh",),
    NOBODY: ("release",),
    **dict.fromkeys((*LOCK_CLIENTS, WORKSTATION), ("try", "wait", "test", "unlock", "cancel", "close")),
}
# By the kind of sequence.
_VERBS = {"sequence": _TIMED_VERBS, "ordered": _ORDERED_VERBS, "locks": _LOCK_VERBS}


@dataclass(frozen=True)
class Machine:
    """The parts of a client's name, such as `old-3` or `a-4.2-noac`."""

    host: str
    version: str
    option: str = ""

    @classmethod
    def parse(cls, name: str) -> "Machine":
        return cls(*name.split("-"))

    @property
    def neighbour(self) -> str:
        """The host at the next node of the cluster."""
        return HOSTS[(HOSTS.index(self.host) + 1) % len(HOSTS)]

    def __str__(self) -> str:
        return "-".join(filter(None, [self.host, self.version, self.option]))


class Process(NamedTuple):
    """A lock sequence has one process for each client and user."""

    client: str
    user: int

    @property
    def is_nfs3(self) -> bool:
        return self.client.endswith("-3")

    def __str__(self) -> str:
        return f"{self.client} {self.user}"


@dataclass(frozen=True)
class Lock:
    """A lock or a request for one. An unlock has no mode."""

    process: Process
    mode: str = ""
    first: int = 0
    last: int = LAST_BYTE
    is_flock: bool = False

    def overlaps(self, other: "Lock") -> bool:
        return self.first <= other.last and other.first <= self.last

    def __str__(self) -> str:
        extent = "flock" if self.is_flock else f"{self.first}-{self.last if self.last < LAST_BYTE else ''}"
        return " ".join(filter(None, [str(self.process), self.mode, extent]))


@dataclass(frozen=True)
class Step:
    """One action, which is carried out on each tree."""

    phase: int
    # `FILER`, `NOBODY`, or a client such as `old-4.2` or `a-3-noac`.
    actor: str
    user: int
    verb: str
    argument: str = ""

    @property
    def machine(self) -> Machine:
        return Machine.parse(self.actor)

    @property
    def version(self) -> str:
        """The client's NFS version."""
        return self.machine.version

    @property
    def inner(self) -> "Step":
        """The step without the word `unanswered`."""
        if self.verb != "unanswered":
            return self
        return Step(self.phase, self.actor, self.user, *self.argument.split(maxsplit=1))

    @property
    def is_change(self) -> bool:
        """Whether an ordered step can change the tree."""
        return self.verb in (*CHANGES, "pwrite", "put", "sh", "unanswered", "kill")

    @property
    def is_out_of_band(self) -> bool:
        return self.actor == FILER or self.actor.startswith(WORKSTATION_HOST)

    @property
    def is_by_new_client(self) -> bool:
        return self.actor.startswith("new-")

    @property
    def process(self) -> Process:
        return Process(self.actor, self.user)

    @property
    def lock(self) -> Lock | None:
        """What a step of a lock sequence asks for. Raises `ValueError` if the argument is malformed."""
        match self.verb, *self.argument.split():
            case ("sh", *_) | ["release" | "cancel" | "close"]:
                return None
            case "unlock", extent:
                mode = ""
            case "try" | "wait" | "test", "shared" | "exclusive" as mode, extent:
                pass
            case _:
                raise ValueError("wrong arguments")
        if extent == "flock" and self.verb != "test":
            return Lock(self.process, mode, is_flock=True)
        first, last = extent.split("-")
        lock = Lock(self.process, mode, int(first), int(last or LAST_BYTE))
        if not lock.first <= lock.last <= LAST_BYTE:
            raise ValueError("no such range")
        return lock

    def __str__(self) -> str:
        return f"{self.phase:2} {self.actor:7} {self.user:4} {self.verb} {self.argument}".rstrip()


@dataclass(frozen=True)
class Sequence:
    """Steps in a directory of their own, which no other sequence affects."""

    number: int
    volume: Volume
    # The file name that `$F` stands for. `$G` is the same name in the other case.
    name: bytes
    steps: tuple[Step, ...]
    # Its first word in a script: `sequence` if it is timed, `ordered` or `locks`.
    kind: str = "sequence"

    def expand(self, path: str) -> str:
        """Replaces `$F` and `$G`."""
        parts = (part.replace("$F", os.fsdecode(self.name)) for part in path.split("$G"))
        return os.fsdecode(self.name.swapcase()).join(parts)

    def arguments(self, step: Step, directory: str) -> list[str]:
        """Returns the arguments of an ordered step, with its paths below `directory`."""
        return [f"{directory}/" * (parameter == "PATH") + self.expand(word) for parameter, word in _arguments(step)]

    def paths(self, step: Step) -> list[str]:
        """Returns the relative paths that an ordered step names."""
        return [self.expand(word) for parameter, word in _arguments(step) if parameter == "PATH"]

    def until(self, index: int) -> "Sequence":
        """Returns the sequence without the steps after the one at `index`."""
        return replace(self, steps=self.steps[: index + 1])


@dataclass(frozen=True)
class Script:
    """Everything that one run does."""

    kernel: str
    sequences: tuple[Sequence, ...]
    # Whether the run goes on with shorter variants of the sequence that differs.
    shrinks: bool = False

    @property
    def volumes(self) -> list[Volume]:
        return list(dict.fromkeys(sequence.volume for sequence in self.sequences))

    def __str__(self) -> str:
        lines = [f"kernel {self.kernel}", *["shrink"] * self.shrinks, *map(_format_volume, self.volumes)]
        for sequence in self.sequences:
            lines.append(f"{sequence.kind} {sequence.number} {sequence.volume.name} {quote_from_bytes(sequence.name)}")
            lines.extend(map(str, sequence.steps))
        return "\n".join(lines) + "\n"


def parse(text: str) -> Script:
    """Reads what `str` makes of a script. Raises `ValueError` for any other text."""
    kernel, shrinks = "6.1", False
    volumes: dict[str, Volume] = {}
    sequences: list[Sequence] = []
    for line in text.splitlines():
        try:
            match line.split():
                case []:
                    pass
                case ["kernel", version]:
                    kernel = version
                case ["shrink"]:
                    shrinks = True
                case ["volume", name, *settings]:
                    volumes[name] = _parse_volume(name, settings)
                case ["sequence" | "ordered" | "locks" as kind, number, volume, name]:
                    sequence = Sequence(int(number), volumes[volume], unquote_to_bytes(name), (), kind)
                    if sequence.volume.tier and kind != "ordered":
                        raise ValueError("only an ordered sequence can use a second tier")
                    sequences.append(sequence)
                case _:
                    phase, actor, user, *action = line.split(maxsplit=4)
                    step = Step(int(phase), actor, int(user), *action)
                    if step.verb not in _VERBS[sequences[-1].kind][actor] or step.user not in GROUPS:
                        raise ValueError("unknown verb or user")
                    if any(earlier.phase > step.phase for earlier in sequences[-1].steps[-1:]):
                        raise ValueError("phases out of order")
                    if sequences[-1].kind == "locks":
                        _check_lock_step(step, sequences[-1])
                    if sequences[-1].kind == "ordered":
                        _check_ordered_step(step, sequences[-1])
                    sequences[-1] = replace(sequences[-1], steps=(*sequences[-1].steps, step))
        except (LookupError, TypeError, ValueError) as error:
            raise ValueError(f"cannot read the line {line!r} of the script") from error
    if not sequences:
        raise ValueError("the script has no sequence")
    _check_events(sequences)
    return Script(kernel, tuple(sequences), shrinks)


def _arguments(step: Step) -> list[tuple[str, str]]:
    """Returns the parameters of an ordered step with their values. Raises `ValueError` if their numbers differ."""
    if step.verb == "sh":
        return []
    return list(zip(_PARAMETERS[step.verb].split(), step.argument.split(), strict=True))


def _check_ordered_step(step: Step, sequence: Sequence) -> None:
    if not all(re.fullmatch(_PATTERNS[parameter], word) for parameter, word in _arguments(step.inner)):
        raise ValueError("malformed argument")
    if step.phase == 0 and step.actor != FILER:
        raise ValueError("the nodes start after phase 0")
    if step.verb in ("drain", "kill", "unanswered") and (sequence.volume.nodes == 1 or sequence.volume.tier):
        raise ValueError("the clients must mount the cluster")
    lost = [each for each in sequence.steps if each.verb == "unanswered"]
    if step.verb == "unanswered" and (lost or step.is_out_of_band or step.inner.verb not in SINGLE_CALLS):
        raise ValueError(f"a sequence can lose one reply, to a client's {', '.join(SINGLE_CALLS)}")
    if step.verb == "kill" and any(each.machine.host != step.argument for each in lost):
        raise ValueError("a reply is lost with its own node")


def _check_lock_step(step: Step, sequence: Sequence) -> None:
    _ = step.lock
    if step.actor == WORKSTATION and sequence.volume.has_local_locks:
        raise ValueError("local locks do not exclude the workstation")
    earlier = sequence.steps
    if (step.actor == FILER) != (step.phase == 0) or any(each.phase not in (0, step.phase) for each in earlier[-1:]):
        raise ValueError("a lock sequence has the filer's steps in phase 0, and all others in one later phase")


def _check_events(sequences: list[Sequence]) -> None:
    steps = [step for sequence in sequences for step in sequence.steps]
    for phase in {step.phase for step in steps if step.verb in NODE_EVENTS}:
        others = {step for step in steps if step.phase == phase and step.verb != "refresh"}
        if len(others) > 1 or any(step.verb not in NODE_EVENTS for step in others):
            raise ValueError(f"phase {phase} has an event, so it can only refresh exports and stop one node")


def _format_volume(volume: Volume) -> str:
    values = [(field, getattr(volume, field.name)) for field in fields(volume)[1:]]
    settings = [f"{field.name}={value}" for field, value in values if value != field.default]
    return " ".join(["volume", volume.name, *settings])


def _parse_volume(name: str, settings: list[str]) -> Volume:
    defaults = Volume(name)
    values: dict[str, Any] = {}
    for setting in settings:
        key, value = setting.split("=")
        kind = type(vars(defaults)[key])
        values[key] = value == "True" if kind is bool else kind(value)
    return Volume(name, **values)
