"""The small operations that sequences are made of, as shell commands, and the little that they must know of the tree.

The model need not be exact, because a command that fails on both trees is a comparison too. One rule matters: what has
been moved away is never modified, so a name that is out of date leads to something that it once had.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from random import Random

from content import VARIANTS, tree_files
from script import FILER, OTHER_USER, TEAM
from settings import Volume

# A file fits into one chunk of the cache, and a large one can be cached in part.
SIZES = (0, 10, 100, 4096, 5000, 70_000, 200_000, 1 << 20)
LARGE_SIZES = (1_100_000, 1_400_000, 2_200_000)
SPARSE_SIZE = 3 << 19
SPARSE_MASKS = (0b00000011, 0b11000000, 0b00011000, 0b10000001)
MODES = ("600", "640", "644", "664", "666", "755", "444", "2775")
# Times that NFSv3 can carry, and those that only NFSv4 can.
TIMES = ("0", "1.000000001", "946684799.999999999", "2147483648", "4102444800.5")
NFS4_TIMES = ("-1", "-86400.25", "8589934592")
NAMES = (b"wood.tex",) * 6 + (
    b"two words",
    b"-dash",
    b"caf\xe9",
    "Ünï-木".encode(),
    b"a\nb",
    b"*?'\"\\",
    b"n" * 255,
    b".x",
)
TREE = "env"
# Files that every release has.
MEMBERS = ("m0.py", "lib/pkg/deep.py", "lib/big.so")
# Leaves a choice to the random generator.
ANY = "any"


@dataclass(frozen=True)
class Operation:
    # How the command counts as an out-of-band change: `rewrite`, `create` or `publish`.
    verb: str
    command: str


class Subject:
    """What a sequence works on: a `file`, a `large` or `sparse` one, a `tree`, or a tree behind a `link`."""

    def __init__(self, random: Random, volume: Volume, kind: str, may_link: bool) -> None:
        self._random, self._volume, self._may_link = random, volume, may_link
        self.kind = kind = random.choice(["file", "large", "sparse", "tree", "link"]) if kind == ANY else kind
        self.is_tree = kind in ("tree", "link")
        self._tag = "a"
        self._variant = random.randrange(VARIANTS)
        # The file that most steps use.
        self.path = f"{TREE}/{random.choice(MEMBERS)}" if self.is_tree else "$F"
        self._sizes = LARGE_SIZES if kind == "large" else SIZES
        self._size = SPARSE_SIZE if kind == "sparse" else random.choice(self._sizes)
        self._mask = random.choice(SPARSE_MASKS)
        self._exists = True
        self._release = "a"
        self._first_input = self._input()
        self._first_size = self._size
        self.has_second_link = False
        self.has_nfs4_time = False

    def create(self) -> str:
        """Returns the command that makes the first version."""
        if not self.is_tree:
            return f"cp -p {self._first_input} {self._quoted()}"
        if self.kind == "tree":
            return f"cp -a {self._tree_input()} {TREE}"
        return f"cp -a {self._tree_input()} release-a; ln -s release-a {TREE}"

    def change(self, actor: str, way: str = ANY) -> Operation:
        """Returns a change that the filer or a client can make.

        `way` is `equal size` or `other size` for a write in place, and `rsync` or `swap` for a new release of a tree.
        """
        self._tag = chr(ord(self._tag) + 1)
        if self.is_tree and (way != ANY or self._random.random() < 0.6 or not self._exists):
            return self._change_tree(way)
        if not self._exists:
            self._exists = True
            return Operation("create", f"cp {self._input()} {self._quoted()}")
        if way != ANY:
            return self._rewrite(way)
        choices: list[Callable[[], Operation]] = [self._rewrite] * 3 + [self._replace] * 3 + [self._remove_file]
        return self._random.choice(choices + [partial(self._change_attributes, actor)] * 3)()

    def unlink(self, way: str = ANY) -> Operation:
        """Returns a change that takes the file's name away and leaves its data alone."""
        self._tag = chr(ord(self._tag) + 1)
        if self.is_tree:
            return self._change_tree(way)
        return self._random.choice([self._replace, self._remove_file])()

    def _rewrite(self, way: str = ANY) -> Operation:
        file = self._quoted()
        if way == ANY:
            way = self._random.choice(
                ["equal size", "other size", "rollback", "rollback", "append", "truncate", "patch"]
            )
        match way:
            case "equal size" | "other size":
                if way == "other size" and self.kind != "sparse":
                    self._size = self._random.choice([size for size in self._sizes if size != self._size])
                self._mask = self._random.choice([mask for mask in SPARSE_MASKS if mask != self._mask])
                source = self._input()
                commands = [f"cp {source} {file}", f"cp -p {source} {file}", f"rsync -I --inplace {source} {file}"]
                commands += [f"dd if={source} of={file} bs=1M conv=notrunc status=none"] * (way == "equal size")
                command = commands[0] if self.kind == "sparse" else self._random.choice(commands)
            case "rollback":
                self._size = self._first_size
                command = f"cp --preserve=timestamps {self._first_input} {file}"
            case "append":
                command = f"cat $D/{self._tag}-5000 >>{file}"
            case "truncate":
                command = f"truncate -s {self._random.choice(self._sizes)} {file}"
            case _:
                offset = self._random.randrange(self._size // 4096 + 2)
                command = f"dd if=$D/{self._tag}-5000 of={file} bs=4096 seek={offset} conv=notrunc status=none"
        return Operation("rewrite", command)

    def _replace(self) -> Operation:
        if self.kind != "sparse" and self._random.random() < 0.5:
            self._size = self._random.choice(self._sizes)
        self._exists = True
        source, file = self._input(), self._quoted()
        commands = [
            f"rsync -aI {source} {file}",
            f"cp {source} new; mv -f new {file}",
            f"t=$(mktemp XXXXXX); trap 'rm -f $t' EXIT; cat {source} >$t; chmod 664 $t; mv -f $t {file}",
            f"mv -f {file} backup-{self._tag}; cp {source} {file}",
            f"cp {source} new; rm -f {file}; ln new {file}; rm new",
        ]
        return Operation("publish", self._random.choice(commands))

    def _remove_file(self) -> Operation:
        self._exists = self.is_tree
        file = self._quoted()
        return Operation("publish", self._random.choice([f"rm -f {file}", f"mv {file} backup-{self._tag}"]))

    def _change_attributes(self, actor: str) -> Operation:
        random, file = self._random, self._quoted()
        version = actor.partition("-")[2]
        is_nfs4 = self._volume.source == 4 and version != "3"
        times = TIMES + NFS4_TIMES * (is_nfs4 and actor != FILER and not self._volume.ignores_case)
        commands = [f"chmod {random.choice(MODES)} {file}", f"touch -c -d @{random.choice(times)} {file}"]
        if self._may_link:
            commands.append(f"ln -f {file} second-link")
        # A translated ACL may grant less than the original (docs/acls.md), so only the source's own model is set.
        if actor == FILER or (version == "3" and self._volume.source == 3):
            commands.append(f"setfacl -m u:{OTHER_USER}:{random.choice(['r', 'rw', '-'])} {file}")
        elif is_nfs4:
            commands.append(f"nfs4_setfacl -a A:g:{TEAM}:{random.choice(['R', 'RW'])} {file}")
        if actor == FILER or (is_nfs4 and version == "4.2"):
            value = random.choice([self._tag, "0x00ff00", "''", self._tag * 300])
            name = random.choice(["user.a", "'user.with space'"])
            commands += [f"setfattr -n {name} -v {value} {file}", f"setfattr -x user.a {file}"]
        command = random.choice(commands)
        self.has_second_link |= command.startswith("ln")
        self.has_nfs4_time |= any(f"@{time} " in command for time in NFS4_TIMES)
        return Operation("publish", command)

    def _change_tree(self, way: str) -> Operation:
        random, tag = self._random, self._tag
        if random.random() < 0.5:
            self._variant = random.randrange(VARIANTS)
        source = self._tree_input()
        if not self._exists:
            self._exists = True
            return Operation("publish", f"cp -r {source} {TREE}")
        rsyncs = [f"rsync -aI --delete {source}/ {TREE}/", f"rsync -rlI {source}/ {TREE}/"]
        others = [f"tar c -C {source} . | tar xp -C {TREE}"] * 2
        if self.kind == "tree":
            swap, old = f"cp -r {source} next; mv {TREE} old-{tag}; mv next {TREE}", f"old-{tag}"
            others.append(f"rm -rf {TREE}")
        else:
            swap = f"cp -a {source} release-{tag}; ln -s release-{tag} next; mv -T next {TREE}"
            old = f"release-{self._release}"
        swaps = [swap] + [f"{swap}; rm -rf {old}"] * 3
        command = random.choice({"rsync": rsyncs, "swap": swaps, ANY: rsyncs + swaps[:2] + others}[way])
        self._exists = command != f"rm -rf {TREE}"
        self._release = tag if "ln -s" in command else self._release
        return Operation("publish", command)

    def _input(self) -> str:
        return f"$D/{self._tag}-{self._size}" + (f"-{self._mask}" if self.kind == "sparse" else "")

    def _tree_input(self) -> str:
        self._size = tree_files(self._variant)[self.path.removeprefix(f"{TREE}/")]
        return f"$D/tree-{self._tag}-{self._variant}"

    def spelling(self) -> str:
        """Returns the file's path, in either case if the volume ignores that."""
        return self.path.replace("$F", self._random.choice(["$F", "$G"])) if self._volume.ignores_case else self.path

    def _quoted(self) -> str:
        return self.path if self.is_tree else f'"./{self.spelling()}"'
