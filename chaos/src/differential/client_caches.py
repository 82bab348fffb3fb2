"""Decides how a step of an ordered sequence gets the same result on a direct mount every time. It does no I/O.

A machine with default options trusts its caches for seconds. Where another machine may have outdated them in a way that
close-to-open does not cover, it takes the step on a mount that has not seen the sequence. A descriptor has a mount of
its own, so no client renames an open file to a random name. A step on a descriptor is left out if its result would
depend on a timeout. All of that follows from the direct mount's tree, and never from what Forebay has answered.
"""

import itertools
import os
from collections import defaultdict
from dataclasses import dataclass

from facts import Tree
from script import DESCRIPTOR_CALLS, FILER, NOBODY, Sequence, Step

# The steps that rely on a file's cached size or times, and do not open it.
_TRUSTING_ATTRIBUTES = ("stat", "ls-lR", "truncate", "sh")
_WRITING_DATA = ("create", "append", "patch", "copy", "truncate", "pwrite")
# The symbolic links that a path may pass, as in Linux.
_MAX_LINKS = 40


@dataclass(frozen=True)
class Situation:
    """The circumstances of a step."""

    # Which of its mounts the machine uses.
    mount: int = 0
    # Whether the last change of one of the step's objects bypassed Forebay.
    follows_out_of_band_change: bool = False
    # Those of the step's descriptor.
    flags: tuple[str, ...] = ()
    is_nameless: bool = False
    # For a `kill`: whether a reply was lost, and whether a later step has changed one of that call's names.
    is_retry: bool = False
    is_name_reused: bool = False


@dataclass
class _Mount:
    number: int
    has_old_attributes: bool = False
    has_old_names: bool = False


@dataclass
class _Open:
    mount: int
    inode: int
    flags: tuple[str, ...]
    # What other machines have done since the open.
    is_changed: bool = False
    is_nameless: bool = False
    has_tree_changed: bool = False


class ClientCaches:
    """Follows the steps of one sequence on the direct mount."""

    def __init__(self, sequence: Sequence) -> None:
        self._sequence, self._volume = sequence, sequence.volume
        self._tree = Tree({}, {}, {})
        self._numbers: dict[str, itertools.count[int]] = defaultdict(itertools.count)
        # By machine.
        self._mounts: dict[str, _Mount] = {}
        self._opens: dict[str, _Open] = {}
        self._opening_mount = 0
        # The inodes whose last change bypassed Forebay.
        self._out_of_band: set[int] = set()
        # The step whose reply was lost, and the inodes that it left under its names.
        self._unanswered: tuple[Step, list[int | None]] | None = None

    def start(self, tree: Tree) -> None:
        self._tree = tree

    def prepare(self, step: Step) -> Situation | None:
        """Returns `None` if the step must be left out."""
        if step.verb == "kill" and self._unanswered:
            lost, inodes = self._unanswered
            return Situation(is_retry=True, is_name_reused=inodes != self._named_inodes(lost))
        if step.actor in (FILER, NOBODY):
            return Situation()
        if step.verb in DESCRIPTOR_CALLS and step.verb != "open":
            return self._prepare_descriptor(step)
        if self._would_hide_open_file(step):
            return None
        follows = not self._out_of_band.isdisjoint(self._concerned_inodes(step.inner))
        if step.verb == "open":
            # Mount 0 is for the other steps. A machine that caches no names needs only one more.
            self._opening_mount = 1 if step.machine.option else self._next_mount(step)
            return Situation(self._opening_mount, follows, tuple(step.argument.split()[0].split(",")))
        if step.machine.option or step.verb == "unanswered":
            return Situation(0, follows)
        mount = self._mounts.get(step.actor)
        if not mount or mount.has_old_names or (mount.has_old_attributes and step.verb in _TRUSTING_ATTRIBUTES):
            mount = self._mounts[step.actor] = _Mount(self._next_mount(step))
        return Situation(mount.number, follows)

    def record(self, step: Step, has_succeeded: bool, tree: Tree | None) -> None:
        """Takes note of a step that was prepared and taken. `tree` is the state after a change."""
        if step.verb in ("open", "close"):
            self._opens.pop(step.actor, None)
        if step.verb == "open" and has_succeeded:
            flags, path = self._sequence.arguments(step, ".")
            self._opens[step.actor] = _Open(self._opening_mount, self._walk(path)[-1], tuple(flags.split(",")))
        if tree:
            self._record_change(step, has_succeeded, tree)
        if step.verb == "unanswered":
            self._unanswered = step.inner, self._named_inodes(step.inner)

    def _next_mount(self, step: Step) -> int:
        return next(self._numbers[step.actor])

    def _would_hide_open_file(self, step: Step) -> bool:
        """Whoever calls an NFSv3 server gives an open file a random name instead of removing it."""
        if self._volume.speaks_nfs4 or step.is_out_of_band or step.verb not in ("unlink", "rename"):
            return False
        return self._named_inodes(step)[-1] in [held.inode for held in self._opens.values()]

    def _prepare_descriptor(self, step: Step) -> Situation | None:
        held = self._opens.get(step.actor)
        if not held or (step.verb != "close" and not self._is_repeatable(step, held)):
            return None
        concerned = {held.inode, *(self._children(held.inode) if step.verb == "put" else [])}
        follows = not self._out_of_band.isdisjoint(concerned)
        return Situation(held.mount, follows, held.flags, held.is_nameless)

    def _is_repeatable(self, step: Step, held: _Open) -> bool:
        # Without an open at the server, a file that has lost its name lasts as long as the server happens to cache it.
        has_open = step.version != "3" and self._volume.keeps_open_files and "directory" not in held.flags
        # `fstat`, which a mapping needs too, gives ESTALE once Linux has noticed that the file has no links.
        if held.is_nameless and (not has_open or step.verb == "fstat" or "mmap" in held.flags):
            return False
        # Such a filehandle depends on the file's directory, and on what the server has cached of that.
        if self._volume.subtree_check and held.has_tree_changed:
            return False
        if step.verb == "put":
            return not held.is_changed or step.machine.option == "noac"
        if "direct" in held.flags and step.verb != "fstat":
            return True
        return not held.is_changed or step.machine.option == "noac" or "lock" in held.flags

    def _record_change(self, step: Step, has_succeeded: bool, tree: Tree) -> None:
        before, self._tree = self._tree, tree
        old, new = _describe_inodes(before), _describe_inodes(tree)
        changed = {inode for inode in new if old.get(inode) != new.get(inode)}
        # A write of equal bytes changes times that the facts leave out, and a file without a name is in no tree.
        if has_succeeded and step.verb == "pwrite":
            changed.add(self._opens[step.actor].inode)
        elif has_succeeded and step.verb in _WRITING_DATA:
            changed.update(self._walk(self._sequence.paths(step)[-1])[-1:])
        self._out_of_band = self._out_of_band | changed if step.is_out_of_band else self._out_of_band - changed
        is_data_only = step.verb in _WRITING_DATA and before.inodes == tree.inodes
        uses_descriptor = step.verb in DESCRIPTOR_CALLS
        # With `subtree_check`, a client takes the names of one file in two directories for two files.
        knows_own_change = not uses_descriptor and step.verb != "unanswered" and not self._volume.subtree_check
        for actor, mount in self._mounts.items():
            if actor != step.actor or not knows_own_change:
                mount.has_old_attributes = True
                mount.has_old_names |= not is_data_only
        for actor, held in self._opens.items():
            held.is_nameless |= held.inode not in new
            held.has_tree_changed |= not is_data_only
            if actor != step.actor or not uses_descriptor:
                held.is_changed |= not changed.isdisjoint([held.inode, *self._children(held.inode)])

    def _named_inodes(self, step: Step) -> list[int | None]:
        """Returns what each of a step's paths leads to, without following a last symbolic link."""
        places = map(os.path.split, self._sequence.paths(step))
        return [self._tree.inodes.get(f"{self._resolve(parent or '.')[-1]}/{name}") for parent, name in places]

    def _concerned_inodes(self, step: Step) -> set[int]:
        """Returns the objects on a step's paths, and those that it lists."""
        paths = self._sequence.paths(step)
        inodes = {inode for path in paths for inode in self._walk(path)}
        if step.verb in ("ls-lR", "sh"):
            below = self._resolve(paths[0])[-1] if paths else "."
            inodes |= {inode for name, inode in self._tree.inodes.items() if name.startswith(f"{below}/")}
        return inodes

    def _children(self, inode: int) -> list[int]:
        inodes = self._tree.inodes
        return [child for name, child in inodes.items() if inodes.get(os.path.dirname(name)) == inode]

    def _walk(self, path: str) -> list[int]:
        return [self._tree.inodes[name] for name in self._resolve(path) if name in self._tree.inodes]

    def _resolve(self, path: str) -> list[str]:
        """Returns the names that a path passes, symbolic links included. The last is where it leads."""
        passed, parts = ["."], [part for part in path.split("/") if part != "."]
        directory = "."
        while parts and len(passed) < _MAX_LINKS:
            passed.append(f"{directory}/{parts.pop(0)}")
            if target := self._tree.targets.get(passed[-1]):
                parts = target.split("/") + parts
            else:
                directory = passed[-1]
        return passed


def _describe_inodes(tree: Tree) -> dict[int, set[tuple[str, object]]]:
    """Returns the facts about each inode, with the entries of a directory."""
    described: dict[int, set[tuple[str, object]]] = defaultdict(set)
    for key, value in tree.facts.items():
        aspect, _, name = key.partition(" ")
        described[tree.inodes[name]].add((aspect, value))
    for name, inode in tree.inodes.items():
        if name != ".":
            described[tree.inodes[os.path.dirname(name)]].add((os.path.basename(name), inode))
    return described
