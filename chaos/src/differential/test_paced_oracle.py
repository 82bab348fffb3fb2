"""Plants faults in the results of paced steps, and checks which of them count."""

import unittest

from content import summarize
from oracle import MAX_SMALL_FILE_BYTES
from paced_oracle import Reads, Results, Verdict, check
from script import OWNER, Step
from settings import Volume

DEFAULT, READ_MOSTLY = Volume("v"), Volume("v", policy="read-mostly")
OLD_START, NEW_START = summarize(b"a" * 4096), summarize(b"b" * 4096)
SMALL, LARGE = summarize(b"a" * MAX_SMALL_FILE_BYTES), summarize(b"a" * (MAX_SMALL_FILE_BYTES + 1))
NEW, MIXED = summarize(b"b" * 8192), summarize(b"a" * 4096 + b"b" * 4096)


def outcome(verdict: Verdict) -> str:
    return "differs" if verdict.differences else "passes" if verdict.counts else "open"


def look(reads: Reads, verb: str, cached: str, direct: str = NEW, local: str = "", client: str = "old-4.2") -> str:
    results = Results({"data .": cached}, {"data .": direct}, {"data .": local or direct})
    return outcome(reads.check(Step(1, client, OWNER, verb, "f"), "f", results))


def after(volume: Volume, earlier: str, path: str = "f") -> Reads:
    reads = Reads(volume)
    reads.record({f"data ./{path}": earlier})
    return reads


class PacedOracleTest(unittest.TestCase):
    def test_tree_counts_wherever_the_direct_mount_agrees_with_a_local_directory(self) -> None:
        right, wrong = {"data ./kept/1": SMALL, "data ./out/1": NEW}, {"data ./kept/1": NEW}
        self.assertEqual(outcome(check(Results(right, right, right))), "passes")
        self.assertEqual(outcome(check(Results(wrong, right, right))), "differs")
        self.assertEqual(outcome(check(Results(right | {"data ./extra": NEW}, right, right))), "differs")
        self.assertEqual(outcome(check(Results(wrong, wrong, right))), "open")
        self.assertEqual(outcome(check(Results(right, wrong, right))), "open")

    def test_earlier_version_needs_read_mostly_nfs4_and_a_small_file_of_that_name(self) -> None:
        self.assertEqual(look(after(READ_MOSTLY, SMALL), "read", SMALL), "passes")
        self.assertEqual(look(after(DEFAULT, SMALL), "read", SMALL), "differs")
        self.assertEqual(look(after(READ_MOSTLY, SMALL), "read", SMALL, client="old-3"), "differs")
        self.assertEqual(look(after(READ_MOSTLY, LARGE), "read", LARGE), "differs")
        self.assertEqual(look(after(READ_MOSTLY, SMALL, "other"), "read", SMALL), "differs")
        self.assertEqual(look(after(READ_MOSTLY, SMALL), "read", "ENOENT"), "differs")

    def test_open_of_an_earlier_version_reads_all_of_it_or_fails(self) -> None:
        for whole, expected in ((SMALL, "passes"), ("ESTALE", "passes"), (MIXED, "differs")):
            reads = after(READ_MOSTLY, SMALL)
            self.assertEqual(look(reads, "hold", OLD_START, NEW_START), "open")
            self.assertEqual(look(reads, "resume", whole), expected)

    def test_open_of_a_large_file_reads_the_current_version(self) -> None:
        for whole in (LARGE, "ESTALE", MIXED):
            reads = after(READ_MOSTLY, LARGE)
            self.assertEqual(look(reads, "head", OLD_START, NEW_START), "differs")
            self.assertEqual(look(reads, "hold", OLD_START, NEW_START), "open")
            self.assertEqual(look(reads, "resume", whole), "differs")

    def test_open_of_the_current_version_stays_readable(self) -> None:
        reads = after(READ_MOSTLY, SMALL)
        self.assertEqual(look(reads, "hold", NEW_START, NEW_START), "passes")
        self.assertEqual(look(reads, "resume", "ESTALE"), "differs")

    def test_open_that_misled_the_direct_mount_does_not_count(self) -> None:
        reads = after(DEFAULT, SMALL)
        self.assertEqual(look(reads, "hold", OLD_START, OLD_START, NEW_START), "open")
        self.assertEqual(look(reads, "resume", MIXED), "open")
        self.assertEqual(look(reads, "hold", NEW_START, NEW_START), "passes")
        self.assertEqual(look(reads, "resume", MIXED), "differs")
