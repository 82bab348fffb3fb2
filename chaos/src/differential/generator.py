"""Derives a whole script from a seed.

The ordered sequences come from ordered_generator.py, and run after the timed ones that this module writes. The lock
sequences come from lock_generator.py, and run beside both.

A timed sequence has several rounds. In each, clients may work in the tree and look at it, the filer publishes
something, and clients look again: at once, when the change is 2 s old, and after the attribute timeout if it is short.
"""

from random import Random

import filer
import lock_generator
import ordered_generator
from operations import ANY, MEMBERS, NAMES, TREE, Subject
from script import FILER, NFS4_CLIENTS, NOBODY, OTHER_USER, OWNER, TEAM, TEAM_MEMBER, VERSIONS, Script, Sequence, Step
from settings import (
    CACHED,
    DIRECT,
    EVENTS,
    FILER_ROOT,
    SHORT_TIMEOUT,
    Volume,
    choose_event_volume,
    choose_kernel,
    choose_volumes,
)

ROUNDS = 2
PHASES_PER_ROUND = 5
LAST_PHASE = ROUNDS * PHASES_PER_ROUND + 1
# Each volume has a sequence for each kind of subject, and for each way to publish it. That way is only the sequence's
# first out-of-band change. An emulated machine gets a sample.
THEMES = (
    ("file", "equal size"),
    ("large", "other size"),
    ("file", ANY),
    ("sparse", "equal size"),
    ("tree", "rsync"),
    ("tree", "swap"),
    ("link", "swap"),
    (ANY, ANY),
)
EMULATED_SEQUENCES = 3


def generate(seed: int) -> Script:
    random, kernel = Random(seed), choose_kernel(seed)
    sequences: list[Sequence] = []
    for volume in choose_volumes(random, seed):
        for rounds in _schedule(volume):
            for kind, way in THEMES if kernel == "6.1" else random.sample(THEMES, EMULATED_SEQUENCES):
                author = _Author(Random(f"{seed} {len(sequences)}"), volume, kind)
                author.write_everyday_work(rounds, way)
                sequences.append(author.finish(len(sequences)))
    for event in EVENTS:
        is_removal = event == "removal"
        author = _Author(Random(f"{seed} {event}"), choose_event_volume(random, event), "tree" if is_removal else ANY)
        if is_removal:
            author.write_removal_in_use()
        else:
            author.write_event(event, len(sequences))
        sequences.append(author.finish(len(sequences)))
    sequences += ordered_generator.generate(seed, kernel, len(sequences), LAST_PHASE + 1)
    sequences += lock_generator.generate(seed, kernel, len(sequences), 1)
    return Script(kernel, tuple(sequences))


def _schedule(volume: Volume) -> list[range]:
    """Returns the rounds of each set of a volume's sequences."""
    if volume.max_timeout <= SHORT_TIMEOUT:
        return [range(ROUNDS)]
    # A second round would find the first version still cached, so fresh sequences try more.
    return [range(number, number + 1) for number in range(ROUNDS)]


class _Author:
    """Writes one sequence."""

    def __init__(self, random: Random, volume: Volume, kind: str) -> None:
        self._random, self._volume = random, volume
        self._steps: list[Step] = []
        self._phase = 0
        # At an NFSv3 source, a node keeps only the open files of its own clients (docs/consistency.md).
        self._holds_files = random.random() < 0.3 and (volume.source, volume.nodes) != (3, 3)
        # Link counts may differ if a file has a hidden name at an NFSv3 source, or is in two exports.
        may_link = not (self._holds_files and volume.source == 3) and not volume.has_alias
        self._subject = Subject(random, volume, kind, may_link)
        # A client that comes back to the same file, and so has its pages and its delegation.
        self._regular = self._client("old", ("4.2", "4.2", "4.1", "4.1", "3"))
        self._is_shared = random.random() < 0.4
        team = f"setfacl -m g:{TEAM}:rwx,d:g:{TEAM}:rwx .; " if self._is_shared else ""
        self._add(FILER, "create", team + self._subject.create())
        self._habits = [self._choose_probe() for _ in range(2)]

    def finish(self, number: int) -> Sequence:
        return Sequence(number, self._volume, self._random.choice(NAMES), tuple(self._steps))

    def write_everyday_work(self, rounds: range, way: str) -> None:
        for number in rounds:
            self._phase = 1 + number * PHASES_PER_ROUND
            self._write_round(way if number == rounds[0] else ANY)

    def _write_round(self, way: str) -> None:
        random, subject = self._random, self._subject
        is_short = self._volume.max_timeout <= SHORT_TIMEOUT
        if random.random() < 0.45:
            self._work()

        self._phase += 1
        self._add(NOBODY, "age")
        self._warm()
        # A file that is removed directly at an NFSv3 source is gone (docs/caching.md).
        may_hold = self._holds_files and self._volume.source == 4 and "size" not in way
        holder = random.choice(NFS4_CLIENTS) if may_hold else None
        if holder:
            self._add(holder, "hold", subject.path)

        self._phase += 1
        operations = [subject.unlink(way) if holder else subject.change(FILER, way)]
        if not holder and random.random() < 0.2:
            operations.append(subject.change(FILER))
        for operation in operations:
            self._add(FILER, operation.verb, operation.command)
        self._look(random.choice([0, 0, 0, 1]))

        self._phase += 1
        self._add(NOBODY, "age")
        if not is_short or random.random() < 0.3:
            self._use_as_newcomer()
        self._look(random.randint(0, 1))
        if holder:
            self._add(holder, "resume", subject.path)

        self._phase += 1
        if is_short:
            self._check_settled()

    def write_event(self, event: str, number: int) -> None:
        """Writes what happens to a whole volume. Only new clients see it, because old ones cache too much of it."""
        volume, subject = self._volume, self._subject
        if event == "mount":
            self._add(FILER, "create", "mkdir below; touch below/covered")
        self._phase = 2
        self._add(NOBODY, "age")
        self._look(self._random.randint(0, 2), "new")
        if event == "read-only":
            self._phase = 3
            self._add(FILER, "access-change", filer.export(volume, "ro"), 0)
            self._add(self._client("new"), "read", subject.path)
            # The refusal may come only at the close (docs/consistency.md), whose result the shell's `>>` ignores.
            self._add(self._client("new"), "refused", f'echo refused | tee -a "./{subject.path}"')
            self._phase = 4
            self._add(FILER, "access-change", filer.export(volume, "rw"), 0)
        elif event == "unexport":
            self._phase = 3
            self._add(FILER, "volume", filer.unexport(volume), 0)
            self._phase = 7
            self._add(NOBODY, "settle")
            self._add(self._client("new"), "try-mount")
            self._phase = 8
            self._add(FILER, "volume", filer.export(volume, "rw"), 0)
            self._phase = 11
        else:
            self._add(self._client("new"), "ls-lR", "below")
            self._phase = 3
            for tree in (CACHED, DIRECT):
                below = f"{FILER_ROOT}/{volume.name}/{tree}/{number}/below"
                self._add(FILER, "volume", f"{filer.make_disk(below)}; touch {below}/mounted; exportfs -f", 0)
            self._phase = 7
            self._add(NOBODY, "settle")
            self._add(self._client("new"), "ls", "below")
            self._add(self._client("new"), "read", "below/mounted")
            self._phase = 8
        writer = self._client("new")
        self._add(writer, "sh", f'echo more >>"./{subject.path}"')
        self._add(writer, "sh", subject.change(writer).command)
        self._phase += 1
        self._look(2, "new")

    def write_removal_in_use(self) -> None:
        """Replaces a tree in which a program at the filer has a file open, so that its directories outlast their names.

        The sequence needs its own volume, because a repair of names for another sequence would hide a fault.
        """
        self._phase = 2
        self._add(NOBODY, "age")
        self._add(self._client("old"), self._random.choice(["stat", "read"]), self._subject.path)
        self._phase = 3
        hold = f"exec 3<{self._subject.path}; (sleep 3600 >/dev/null 2>&1 &)"
        self._add(FILER, "publish", f"{hold}; {self._subject.change(FILER, 'swap').command}; rm -rf old-*")
        self._phase = 4
        self._add(NOBODY, "age")
        self._use_as_newcomer()

    def _work(self) -> None:
        """Mutations through the cache, each of which all clients must see at once."""
        random, subject = self._random, self._subject
        # A client with default options would miss the changes of others, so it is the only writer of its phase.
        only_writer = self._client("new") if random.random() < 0.4 else None
        for _ in range(random.randint(1, 2)):
            writer = only_writer or self._client("old", ("4.2", "4.1", "3", "3") if self._is_shared else VERSIONS)
            user = random.choice([OWNER] * 6 + [TEAM_MEMBER] * (3 if self._is_shared else 1))
            if self._holds_files and random.random() < 0.5:
                # The writer itself would rename the open file to a random name.
                holder = random.choice([client for client in NFS4_CLIENTS if client != writer])
                self._add(holder, "hold", subject.path)
                self._add(writer, "sh", subject.unlink().command, user)
                self._add(holder, "resume", subject.path)
            else:
                self._add(writer, "sh", subject.change(writer).command, user)
            self._look(random.randint(0, 1), "old")
        if random.random() < 0.4:
            self._compete_for_locks()

    def _compete_for_locks(self) -> None:
        random, subject = self._random, self._subject
        paths = {client: subject.spelling() for client in NFS4_CLIENTS}
        if subject.has_second_link:
            paths[NFS4_CLIENTS[1]] = "second-link"
        for turn in range(random.randint(2, 5)):
            client = NFS4_CLIENTS[turn % 2]
            kind = random.choice(["write", "write", "write", "read", "none"] if turn else ["write", "read"])
            self._add(
                client, "lock", f"{kind} {random.choice([0, 0, 50, 100])} {random.choice([0, 100])} {paths[client]}"
            )
        self._add(NFS4_CLIENTS[0], "close")

    def _warm(self) -> None:
        """Leaves the caches with all of the file, its start, or only its attributes, and with a tree's listings."""
        random, subject = self._random, self._subject
        if subject.is_tree:
            for version in random.sample(VERSIONS, random.randint(2, 3) if self._volume.nodes > 1 else 1):
                self._add(f"old-{version}", "ls", ".")
                self._add(f"old-{version}", "ls", TREE)
            if random.random() < 0.5:
                self._add(self._client("old"), "ls-lR", ".")
        partly = {"sparse": [], "large": ["head", "head", "head", "access", "access"]}.get(subject.kind, ["stat"])
        self._add(
            self._regular, random.choice(["read"] * (1 if subject.kind == "large" else 4) + partly), subject.spelling()
        )
        self._look(random.choice([0, 0, 1]))

    def _use_as_newcomer(self) -> None:
        """Clients that have cached nothing use the subject, and so show what the nodes have cached."""
        random, subject = self._random, self._subject
        if subject.kind == "sparse":
            # Only NFSv4.2 can tell `cp` where the holes are.
            self._add("new-4.2", "cp", subject.spelling())
            return
        uses = [(self._client("new"), "read", subject.spelling())]
        if subject.is_tree:
            # In a cluster, each of them is at another node.
            uses += [(f"new-{version}", random.choice(["ls", "ls", "ls-lR"]), TREE) for version in VERSIONS]
            uses.append((self._client("new"), "read", f"{TREE}/{random.choice(MEMBERS)}"))
        for client, verb, path in random.sample(uses, len(uses)):
            self._add(client, verb, path)

    def _check_settled(self) -> None:
        self._add(NOBODY, "settle")
        self._add(self._regular, "read", self._subject.spelling())
        self._look(self._random.randint(0, 1))

    def _look(self, count: int, age: str | None = None) -> None:
        for _ in range(count):
            versions, user, verb, path = self._random.choice(self._habits)
            client = self._client(age or self._random.choice(["old", "new"]), versions)
            if not age and self._regular.removeprefix("old-") in versions and self._random.random() < 0.3:
                client = self._regular
            # What Linux has learnt of a user's access stays cached when only the export changes.
            if verb != "access" or self._volume.name != "read-only":
                self._add(client, verb, self._subject.spelling() if path == "$F" else path, user)

    def _choose_probe(self) -> tuple[tuple[str, ...], int, str, str]:
        """Returns the NFS versions that can make a probe, its user, its verb and its path."""
        random, subject, is_nfs4 = self._random, self._subject, self._volume.source == 4
        user = random.choice([OWNER, OWNER, TEAM_MEMBER, OTHER_USER])
        if subject.is_tree and random.random() < 0.6:
            verb = random.choice(["ls", "ls-lR"] * 5 + ["tar", "rsync", "cp-r"])
            return VERSIONS, user, verb, TREE
        verb = random.choice(["read", "read", "head", "tail", "cp", "stat", "stat", "access", "ls-lR", "meta", "meta"])
        if verb == "meta":
            nfs4 = [(("4.2",), "getfattr"), (("4.2", "4.1"), "nfs4_getfacl")]
            versions, verb = random.choice([(("3",), "getfacl"), *(nfs4 if is_nfs4 else [])])
            return versions, user, verb, subject.path
        return VERSIONS, user, verb, "." if verb == "ls-lR" else subject.path

    def _client(self, age: str, versions: tuple[str, ...] = VERSIONS) -> str:
        return f"{age}-{self._random.choice(versions)}"

    def _add(self, actor: str, verb: str, argument: str = "", user: int = OWNER) -> None:
        # NFSv3 does not say what a server reports for a time that is out of its range.
        if self._subject.has_nfs4_time and verb in ("stat", "ls-lR"):
            actor = actor.replace("-3", "-4.1")
        # An NFSv3 client cannot remove a default ACL at an NFSv4 source (docs/acls.md), which `cp -a` would do.
        if actor.endswith("-3") and self._volume.source == 4 and self._is_shared:
            argument = argument.replace("cp -a ", "cp -r ")
        self._steps.append(Step(self._phase, actor, 0 if actor == NOBODY else user, verb, argument))
