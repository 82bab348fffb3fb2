"""Derives the ordered sequences of a seed.

A sequence is a random walk of single operations on a few names. One client, the regular, mostly takes turns with the
other machines. Each sequence draws on only some families of operations and mostly returns to one file, so that its
steps meet. The model of the tree need not be exact, because a step that fails on both trees is a comparison too.
"""

import re
from collections.abc import Callable
from random import Random

from operations import NAMES
from script import (
    DATA,
    FILER,
    HOSTS,
    MOUNT_OPTIONS,
    NOBODY,
    OTHER_USER,
    OWNER,
    PROBES,
    TEAM,
    TEAM_MEMBER,
    VERSIONS,
    WORKSTATION_HOST,
    Machine,
    Sequence,
    Step,
)
from settings import Volume, choose_ordered_volumes

# The sequences of each volume: their families and their lengths. Those that use descriptors are short, because they end
# at the first wrong write.
MIXES = (
    *[(("descriptors", "data"), 7)] * 6,
    *[(("descriptors", "names"), 6)] * 2,
    *[(("data",), 8)] * 3,
    (("data", "names"), 14),
    (("names", "directories"), 20),
    (("permissions",), 24),
    (("descriptors", "data", "names", "directories", "permissions"), 24),
)
# Further ones where an open file outlives its name.
HOLDING_MIXES = ((("descriptors", "names"), 4),) * 14
# The chances that the turn passes after a step, and that the regular repeats its last step.
TURN_SHARE, LOOP_SHARE = 0.85, 0.4
# The steps on each side of an event.
EVENT_STEPS = 6
# For each volume of the cluster.
LOST_REPLIES = 5
# An emulated machine gets a sample of the sequences.
EMULATED_SHARE = 0.25
# One READ returns most files. The last two are not small to a node, and the last has several chunks.
SIZES = (10, 10, 10, 100, 100, 4096, 5000, 5000, 70_000, 300_000, 1_100_000)
_WRITE_SIZES = (10, 10, 100, 5000)
# A value that the server has no room for gives E2BIG through Forebay, and ENOSPC on a direct mount.
_XATTR_SIZES = (10, 10, 100, 100)
_OFFSETS = (*[0] * 10, 4090, 1 << 20)
_FILES, _DIRECTORIES, _LINK = ("$F", "g", "h"), ("d", "e"), "l"
# The flags of an open. To share a file that others write, a machine needs `noac`, O_DIRECT or a lock.
_OPENS = ("r", "r,mmap", "rw,lock", *["rw", "rw,append", "rw,direct"] * 2)
_NOAC_OPENS = ("r", "r", "rw", "r,mmap", "rw,mmap", "r,direct", *["rw,append"] * 4)
_SHARING_OPENS = ("rw,direct", "rw,lock", "rw,append,lock", "rw,append,lock", "rw,mmap", *["r,direct"] * 5)
_REPEATABLE = (*PROBES, "pread", "pwrite", "fstat", "put", "append", "patch", "setfattr")
_FILE_MODES, _DIRECTORY_MODES = ("600", "640", "644", "664", "666", "444"), ("700", "750", "755", "775", "777", "1777")
_ACLS = (
    f"u::7,u:{OTHER_USER}:5,g::5,m::5,o::0",
    f"u::7,u:{OTHER_USER}:7,g::5,m::7,o::5",
    f"u::7,g::5,g:{TEAM}:7,m::7,o::0",
)


def generate(seed: int, kernel: str, first_number: int, phase: int) -> list[Sequence]:
    """Returns sequences that start in `phase`. The next has a drain, and the fourth a node's death."""
    random = Random(f"{seed} ordered")
    drained, killed = random.choice(HOSTS), random.choice(HOSTS)
    sequences: list[Sequence] = []

    def start(volume: Volume, machines: list[Machine], families: tuple[str, ...], phase: int) -> _Author:
        return _Author(Random(f"{seed} ordered {len(sequences)}"), volume, machines, families, phase)

    for turn, volume in enumerate(choose_ordered_volumes(random)):
        machines = _choose_machines(random, seed + turn)
        is_clustered = volume.nodes > 1 and not volume.tier
        for families, steps in MIXES + HOLDING_MIXES * volume.keeps_open_files:
            author = start(volume, machines, families, phase)
            author.walk(steps)
            sequences.append(author.finish(first_number + len(sequences)))
        for _ in range(2 if is_clustered else volume.nodes == 1):
            author = start(volume, machines, ("descriptors", "names"), phase)
            author.walk(EVENT_STEPS)
            author.cause(*(("drain", drained) if is_clustered else ("refresh", "")))
            author.walk(EVENT_STEPS)
            sequences.append(author.finish(first_number + len(sequences)))
        for _ in range(LOST_REPLIES * is_clustered):
            author = start(volume, machines, random.choice([("names",), ("names",), ("directories",)]), phase + 2)
            author.lose_reply(Machine(killed, random.choice(VERSIONS)))
            author.cause("kill", killed)
            author.walk(2)
            sequences.append(author.finish(first_number + len(sequences)))
    return sequences if kernel == "6.1" else [each for each in sequences if random.random() < EMULATED_SHARE]


def _choose_machines(random: Random, turn: int) -> list[Machine]:
    """Returns three clients and a workstation. In three turns, each version has each mount option."""
    versions = random.sample(VERSIONS, len(HOSTS))
    options = [MOUNT_OPTIONS[(VERSIONS.index(version) + turn) % len(MOUNT_OPTIONS)] for version in versions]
    clients = [Machine(*each) for each in zip(HOSTS, versions, options, strict=True)]
    return [*clients, Machine(WORKSTATION_HOST, random.choice(VERSIONS), "nolookupcache")]


class _Author:
    """Writes one sequence."""

    def __init__(
        self, random: Random, volume: Volume, machines: list[Machine], families: tuple[str, ...], phase: int
    ) -> None:
        self._random, self._volume, self._families = random, volume, families
        self._clients = [str(each) for each in machines[:-1]]
        # With `noac`, no step is left out or needs a new mount.
        self._regular = random.choice(self._clients + [each for each in self._clients if each.endswith("noac")] * 2)
        # Ganesha caches attributes, and would miss a change on its own disk.
        self._outsiders = [str(machines[-1])] + [FILER] * (volume.server == "linux")
        self._steps: list[Step] = []
        self._tag = "a"
        self._files: list[str] = []
        self._directories = ["."]
        # The flags of each client's descriptor.
        self._opens: dict[str, str] = {}
        self._phase = 0
        self._focus = f"{random.choice(['', 'd/'])}$F"
        self._create_tree()
        self._phase = phase

    def finish(self, number: int) -> Sequence:
        return Sequence(number, self._volume, self._random.choice(NAMES), tuple(self._steps), "ordered")

    def walk(self, steps: int) -> None:
        random, is_regular = self._random, True
        families = [each for each in self._families if each != "descriptors"]
        descriptor_share = 0 if len(families) == len(self._families) else 0.95 if len(families) == 1 else 0.4
        for _ in range(steps):
            actor = self._regular if is_regular else self._other()
            last = next((step for step in reversed(self._steps) if step.actor == actor), None)
            if is_regular and last and last.verb in _REPEATABLE and random.random() < LOOP_SHARE:
                self._repeat(last)
            elif actor in self._clients and random.random() < descriptor_share / (1 if is_regular else 3):
                self._use_descriptor(actor)
            elif actor in self._clients and random.random() < (0.6 if is_regular else 0.3):
                self._look(random.choice(families), actor)
            else:
                self._change(random.choice(families), actor)
            is_regular ^= random.random() < TURN_SHARE

    def cause(self, event: str, argument: str) -> None:
        self._phase += 1
        self._steps.append(Step(self._phase, NOBODY, 0, event, argument))
        self._phase += 1

    def lose_reply(self, machine: Machine) -> None:
        """Writes a change whose reply is lost, and what others do until the client repeats it."""
        self.walk(self._random.randint(0, 2))
        family = self._families[0]
        while (change := _CHANGES[family](self, str(machine))).split()[0] in ("create", "create-new", "append"):
            self._add(self._other(), change)
        self._add(str(machine), f"unanswered {change}")
        for _ in range(self._random.randint(0, 2)):
            self._change(family, self._other())

    def _repeat(self, step: Step) -> None:
        """Repeats a step with new data, as a program that polls or logs would."""
        words = [self._data(_WRITE_SIZES) if re.fullmatch(DATA, word) else word for word in step.argument.split()]
        self._add(step.actor, " ".join([step.verb, *words]), step.user)

    def _create_tree(self) -> None:
        random = self._random
        self._add(FILER, "mkdir d")
        self._directories.append("d")
        if "permissions" in self._families:
            # Under a default ACL, a direct NFSv3 mount strips this bit from some new directories. Forebay does not.
            set_group = ("2777",) * ("directories" not in self._families)
            for directory in self._directories:
                self._add(FILER, f"chmod {directory} {random.choice(_DIRECTORY_MODES[2:] + set_group)}")
                if random.random() < 0.7:
                    self._add(FILER, f"setfacl {directory} default {random.choice(_ACLS)}")
        for path in dict.fromkeys([self._focus, self._any_name(_FILES)]):
            self._add(FILER, f"create {path} {self._data(SIZES)}")
            self._files.append(path)

    def _change(self, family: str, actor: str) -> None:
        self._add(actor, _CHANGES[family](self, actor), self._user(0.25))

    def _change_data(self, _actor: str) -> str:
        random, path = self._random, self._file()
        match random.choice(["append"] * 4 + ["patch"] * 2 + ["create"] * 2 + ["truncate", "copy", "touch"]):
            case "append":
                return f"append {path} {self._data(_WRITE_SIZES)}"
            case "patch":
                return f"patch {path} {random.choice(_OFFSETS)} {self._data(_WRITE_SIZES)}"
            case "create":
                return f"create {path} {self._data(SIZES)}"
            case "truncate":
                return f"truncate {path} {random.choice((0, *SIZES))}"
            case "copy":
                return f"copy {path} {self._new_file(path)}"
            case _:
                return f"touch {path} {random.choice([0, 946684799, 2147483648])}"

    def _change_name(self, _actor: str) -> str:
        random = self._random
        verb = random.choice(["rename"] * 4 + ["unlink"] * 3 + ["link", "create", "create-new"])
        if self._focus not in self._files and random.random() < 0.7 or not self._files:
            verb = random.choice(["create", "create-new", "append"])
        if verb not in ("rename", "link", "unlink"):
            return f"{verb} {self._new_file()} {self._data(SIZES)}"
        source = self._file() if verb == "unlink" else random.choice([self._file(), random.choice(self._files)])
        if verb != "link" and source in self._files:
            self._files.remove(source)
        return f"unlink {source}" if verb == "unlink" else f"{verb} {source} {self._new_file(source)}"

    def _change_directory(self, _actor: str) -> str:
        random, directories = self._random, self._directories
        path = random.choice([self._any_name(_DIRECTORIES), *_DIRECTORIES])
        if random.random() < 0.2:
            self._files = [each for each in self._files if not each.startswith(f"{_LINK}/")]
            if _LINK in directories:
                directories.remove(_LINK)
                return f"unlink {_LINK}"
            directories.append(_LINK)
            return f"symlink {random.choice(_DIRECTORIES)} {_LINK}"
        if path not in directories:
            directories.append(path)
            return f"mkdir {path}"
        if not any(each.startswith(f"{path}/") for each in self._files + directories) or random.random() < 0.1:
            directories.remove(path)
            return f"rmdir {path}"
        target = random.choice([each for each in (*_DIRECTORIES, f"old-{len(self._steps)}") if each not in directories])
        for names in (self._files, directories):
            names[:] = [target + each[len(path) :] if f"{each}/".startswith(f"{path}/") else each for each in names]
        return f"rename {path} {target}"

    def _change_permission(self, actor: str) -> str:
        random, directory = self._random, self._directory()
        path = random.choice([self._file(), directory])
        changes = [
            f"chmod {path} {random.choice(_DIRECTORY_MODES if path == directory else _FILE_MODES)}",
            f"chown {path} {random.choice([OWNER, OWNER, OTHER_USER])} {random.choice([OWNER, TEAM])}",
            f"create {self._new_file()} {self._data(_WRITE_SIZES)}",
        ]
        abilities = self._abilities(actor)
        if "getfacl" in abilities:
            changes.append(f"setfacl {path} access {random.choice(['none', *_ACLS])}")
            changes += [f"setfacl {directory} default {acl}" for acl in ("none", random.choice(_ACLS))]
        if "nfs4_getfacl" in abilities:
            changes.append(f"nfs4_copyacl {self._directory()} {directory}")
        if "getfattr" in abilities:
            changes.append(f"setfattr {path} {self._data(_XATTR_SIZES)}")
        return random.choice(changes)

    def _abilities(self, actor: str) -> list[str]:
        """Returns the probes of ACLs and extended attributes that the machine and the source have."""
        if self._volume.server != "linux":
            return []
        if actor == FILER:
            return ["getfacl", "getfattr"]
        version = Machine.parse(actor).version
        if version == "3":
            return ["getfacl"]
        # A direct mount of a server that speaks only NFSv3 has neither.
        return ["nfs4_getfacl", *["getfattr"] * (version == "4.2")] if self._volume.speaks_nfs4 else []

    def _look(self, family: str, client: str) -> None:
        random = self._random
        verbs = {
            "data": ["read", "read", "head", "tail", "stat", "stat", "stat", "ls-lR", "ls-lR"],
            "names": ["read", "read", "stat", "ls", "ls-lR"],
            "directories": ["read", "stat", "ls", "ls", "ls-lR"],
            "permissions": ["read", "stat", "access", "access", "ls", *self._abilities(client) * 2],
        }
        verb = random.choice(verbs[family])
        path = random.choice([self._file(), self._focus])
        if verb.startswith("ls") or (family == "permissions" and verb != "read" and random.random() < 0.4):
            path = self._directory()
        self._add(client, f"{verb} {path}", self._user(0.7))

    def _use_descriptor(self, client: str) -> None:
        random = self._random
        flags, offset = self._opens.get(client), random.choice(_OFFSETS)
        if flags and random.random() < 0.03:
            del self._opens[client]
            self._add(client, "close")
        elif not flags or random.random() < 0.03:
            is_directory = "names" in self._families and random.random() < 0.15
            flags = "r,directory" if is_directory else random.choice(self._open_flags(client))
            self._opens[client] = flags
            self._add(client, f"open {flags} {self._directory() if is_directory else self._file()}")
        elif "directory" in flags:
            self._add(client, f"put {random.choice(_FILES)} {self._data(_WRITE_SIZES)}")
        elif random.random() < 0.1:
            self._add(client, "fstat")
        elif flags.startswith("rw") and random.random() < (0.9 if "append" in flags else 0.5):
            self._add(client, f"pwrite {0 if 'append' in flags else offset} {self._data(_WRITE_SIZES)}")
        else:
            self._add(client, f"pread {offset}")

    def _open_flags(self, client: str) -> tuple[str, ...]:
        if "data" not in self._families:
            return _OPENS
        return _NOAC_OPENS if Machine.parse(client).option == "noac" else _SHARING_OPENS

    def _other(self) -> str:
        """Returns a machine other than the regular. Most changes of permissions go through Forebay."""
        is_outsider = self._random.random() < (0.4 if "permissions" in self._families else 0.75)
        clients = [each for each in self._clients if each != self._regular]
        return self._random.choice(self._outsiders if is_outsider else clients)

    def _user(self, stranger_share: float) -> int:
        if "permissions" not in self._families or self._random.random() > stranger_share:
            return OWNER
        # Where only the node squashes root, a direct mount would treat it differently.
        return self._random.choice([TEAM_MEMBER, OTHER_USER, *[0] * (self._volume.squash != "node")])

    def _file(self) -> str:
        is_focused = self._focus in self._files and self._random.random() < 0.9
        return self._focus if is_focused or not self._files else self._random.choice(self._files)

    def _new_file(self, other_than: str = "") -> str:
        """Returns a name for a file to get, which another may have."""
        path = self._focus if self._random.random() < (0.6 if self._focus in self._files else 0.8) else other_than
        while path == other_than:
            path = self._any_name(_FILES)
        if path not in self._files:
            self._files.append(path)
        return path

    def _directory(self) -> str:
        parent = self._focus.rpartition("/")[0] or "."
        return self._random.choice([parent, self._random.choice(self._directories)])

    def _any_name(self, names: tuple[str, ...]) -> str:
        return f"{self._random.choice(self._directories)}/{self._random.choice(names)}".removeprefix("./")

    def _data(self, sizes: tuple[int, ...]) -> str:
        self._tag = chr(ord("a") + (ord(self._tag) - ord("a") + 1) % 26)
        return f"{self._tag}-{self._random.choice(sizes)}"

    def _add(self, actor: str, action: str, user: int = OWNER) -> None:
        self._steps.append(Step(self._phase, actor, user, *action.split(maxsplit=1)))


_CHANGES: dict[str, Callable[[_Author, str], str]] = {
    "data": _Author._change_data,
    "names": _Author._change_name,
    "directories": _Author._change_directory,
    "permissions": _Author._change_permission,
}
