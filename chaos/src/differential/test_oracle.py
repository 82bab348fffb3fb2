"""Plants each kind of fault in an observation, and checks that the oracle refuses it and allows only what it should."""

import unittest

import oracle
from content import summarize
from facts import Facts
from oracle import Change, Read
from script import OWNER, Step
from settings import Volume

MEBIBYTE = 1 << 20
OLD, NEW = summarize(b"a" * 2 * MEBIBYTE), summarize(b"b" * 3 * MEBIBYTE)
MIXED = summarize(b"a" * MEBIBYTE + b"b" * MEBIBYTE)
READ = Step(1, "new-4.2", OWNER, "read", "$F")
NFS3_READ = Step(1, "old-3", OWNER, "read", "$F")
STAT = Step(1, "new-4.2", OWNER, "stat", "$F")
LIST = Step(1, "old-4.1", OWNER, "ls", ".")
SMALL = summarize(b"a" * oracle.MAX_SMALL_FILE_BYTES)


def keys(seen: Facts, direct: Facts, *older: Facts) -> list[str]:
    return [difference.key for difference in oracle.check(seen, direct, list(older)).differences]


def change(verb: str, before: str = OLD, is_raced: bool = False) -> Change:
    steps = (READ, NFS3_READ, STAT, LIST)
    return Change(verb, 100, is_raced, {oracle.probe_of(step): {"data .": before} for step in steps})


class OracleTest(unittest.TestCase):
    def test_old_version_is_allowed_only_while_a_change_is_pending(self) -> None:
        self.assertEqual(keys({"data .": OLD}, {"data .": NEW}, {"data .": OLD}), [])
        self.assertEqual(keys({"data .": OLD}, {"data .": NEW}), ["data ."])

    def test_mixtures_and_errors_are_neither_version(self) -> None:
        for seen in (MIXED, summarize(bytes(3 * MEBIBYTE)), "ESTALE", "ENOENT"):
            self.assertEqual(keys({"data .": seen}, {"data .": NEW}, {"data .": OLD}), ["data ."])

    def test_listing_has_every_name_that_existed_throughout_and_no_invented_one(self) -> None:
        old, new = {"name kept": "1", "name removed": "1"}, {"name kept": "1", "name added": "1"}
        self.assertEqual(keys({"name kept": "1"}, new, old), [])
        self.assertEqual(keys(old | new, new, old), [])
        self.assertEqual(keys({"name added": "1"}, new, old), ["name kept"])
        self.assertEqual(keys(new | {"name other": "1"}, new, old), ["name other"])

    def test_tool_may_miss_a_name_only_while_a_change_is_pending(self) -> None:
        missing, stale = "complaint No such file or directory", "complaint Stale file handle"
        self.assertEqual(keys({missing: "printed", stale: "printed"}, {}, {}), [stale])
        self.assertEqual(keys({missing: "printed"}, {}), [missing])

    def test_change_is_due_when_the_manual_says(self) -> None:
        default, read_mostly = Volume("v"), Volume("v", policy="read-mostly", actimeo="30")
        for case, volume, step, due in (
            (change("rewrite"), default, READ, 102),
            (change("rewrite"), default, STAT, 160),
            (change("rewrite", "ENOENT"), default, NFS3_READ, 102),
            (change("rewrite", is_raced=True), default, READ, 163),
            (change("publish", SMALL), default, READ, 102),
            (change("publish"), default, LIST, 102),
            (change("volume"), default, LIST, 160),
            (change("create", "ENOENT"), default, READ, 100),
            (change("rewrite"), read_mostly, READ, 102),
            (change("rewrite"), read_mostly, STAT, 134),
            (change("rewrite", SMALL), read_mostly, READ, 134),
            (change("rewrite", SMALL), read_mostly, NFS3_READ, 130),
            (change("publish"), read_mostly, LIST, 102),
            (change("create", "ENOENT"), read_mostly, STAT, 102),
            (change("publish"), Volume("v", policy="strict"), READ, 100),
        ):
            self.assertEqual(case.due(volume, step), due, (case.verb, volume, step))

    def test_mixture_needs_a_wholly_cached_file_whose_overwrite_became_known(self) -> None:
        mixture = oracle.Difference("data .", MIXED, (NEW, OLD))
        self.assertTrue(Read(READ, 105, [change("rewrite")], True, True).may_mix(mixture))
        self.assertFalse(Read(READ, 105, [change("rewrite")], False, True).may_mix(mixture))
        self.assertFalse(Read(READ, 105, [change("rewrite")], True, False).may_mix(mixture))
        self.assertFalse(Read(READ, 105, [change("publish")], True, True).may_mix(mixture))
        error = oracle.Difference("data .", "EIO", (NEW, OLD))
        self.assertFalse(Read(READ, 105, [change("rewrite")], True, True).may_mix(error))
