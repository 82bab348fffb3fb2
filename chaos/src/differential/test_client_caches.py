"""Takes ordered steps in a local directory, and checks which of them count, and on which mount."""

import os
import tempfile
import unittest

import calls
import facts
from client_caches import ClientCaches, Situation
from script import CHANGES, parse


def situations(steps: str, volume: str = "") -> list[Situation | None]:
    """`steps` are separated by semicolons, and have an actor and an action. They find the files `f` and `d/g`."""
    lines = [step.split(maxsplit=1) for step in steps.split(";")]
    numbered = (f"{phase} {actor} 0 {action}" for phase, (actor, action) in enumerate(lines, 1))
    [sequence] = parse("\n".join([f"volume v {volume}", "ordered 0 v f", *numbered])).sequences
    caches, found = ClientCaches(sequence), []
    with tempfile.TemporaryDirectory() as root:
        os.mkdir(f"{root}/d")
        for name in ("f", "d/g"):
            os.mknod(f"{root}/{name}")
        caches.start(facts.inspect(root))
        for step in sequence.steps:
            found.append(caches.prepare(step))
            if step.inner.verb in CHANGES:
                outcome = calls.change(step.inner.verb, sequence.arguments(step.inner, root), os.getuid())
                assert outcome == {"outcome": calls.OK}, (step, outcome)
            if found[-1]:
                caches.record(step, True, facts.inspect(root) if step.is_change else None)
    return found


def last(steps: str, volume: str = "") -> Situation:
    situation = situations(steps, volume)[-1]
    assert situation, f"the last of `{steps}` was left out"
    return situation


class ClientCachesTest(unittest.TestCase):
    def test_machine_keeps_its_mount_unless_its_caches_could_mislead_it(self) -> None:
        for steps, keeps in (
            ("a-3 read f; filer append f b-10; a-3 read f", True),
            ("a-3 read f; filer append f b-10; a-3 stat f", False),
            ("a-3 read f; b-4.2 rename d/g f; a-3 read f", False),
            ("a-3 read f; filer chmod f 600; a-3 read f", False),
            ("a-3 read f; filer create new b-10; a-3 read new", False),
            ("a-3 read f; a-3 rename d/g f; a-3 stat f", True),
            ("a-3-noac read f; filer rename d/g f; a-3-noac stat f", True),
        ):
            self.assertEqual(last(steps).mount == 0, keeps, steps)

    def test_descriptor_has_a_mount_of_its_own(self) -> None:
        for client in ("a-4.2", "a-4.2-noac"):
            self.assertNotEqual(*(each.mount for each in situations(f"{client} open r f; {client} unlink f") if each))

    def test_step_on_a_descriptor_counts_only_if_no_timeout_decides_it(self) -> None:
        for client, flags, change, volume, counts in (
            ("a-4.2", "r", "append d/g b-10", "", True),
            ("a-4.2", "r", "append f b-10", "", False),
            ("a-4.2-nolookupcache", "r,mmap", "append f b-10", "", False),
            ("a-4.2-noac", "r", "append f b-10", "", True),
            ("a-4.2", "r,direct", "append f b-10", "", True),
            ("a-4.2", "r,lock", "append f b-10", "", True),
            ("a-4.2", "r", "rename d/g f", "", True),
            ("a-4.2", "r,direct", "unlink f", "source=3", False),
            ("a-3", "r,direct", "unlink f", "", False),
            ("a-4.2", "r,direct", "unlink f", "server=ganesha", False),
            ("a-4.2", "r,mmap", "unlink f", "", False),
            ("a-4.2", "r,direct", "rename f d/f", "subtree_check=True", False),
        ):
            steps = f"{client} open {flags} f; filer {change}; {client} pread 0"
            self.assertEqual(bool(situations(steps, volume)[-1]), counts, steps)

    def test_client_does_not_remove_an_open_file_at_an_nfs3_source(self) -> None:
        steps = "a-4.2 open r f; b-4.1 unlink f"
        self.assertIsNone(situations(steps, "source=3")[-1])
        self.assertIsNotNone(situations(steps)[-1])

    def test_situation_says_what_happened_to_the_objects_of_the_step(self) -> None:
        for steps, follows in (
            ("filer append f b-10; a-3 stat f", True),
            ("filer append d/g b-10; a-3 stat f", False),
            ("workstation-3 append d/g b-10; a-3 symlink d l; a-3 stat l/g", True),
            ("filer append f b-10; b-4.1 append f c-10; a-3 stat f", False),
        ):
            self.assertEqual(last(steps).follows_out_of_band_change, follows, steps)
        self.assertTrue(last("a-4.1 open r,direct f; filer unlink f; a-4.1 pread 0").is_nameless)
        for change, is_reused in (("create f b-10", True), ("symlink missing f", True), ("create h b-10", False)):
            steps = f"a-3 unanswered rename f old; filer {change}; - kill a"
            self.assertEqual(last(steps, "nodes=3").is_name_reused, is_reused, change)
