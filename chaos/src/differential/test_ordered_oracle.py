"""Plants faults in the results of ordered steps, and checks that each is reported, and under which kind."""

import unittest
from collections import Counter
from dataclasses import replace

import report
from client_caches import Situation
from facts import Facts
from generator import generate
from ordered_oracle import Verdict, check
from run import Failure
from script import OWNER, Script, Step
from settings import Volume

DEFAULT, NFS3 = Volume("v"), Volume("v", source=3)
OK, NEW, OLD = {"outcome": "ok"}, {"data .": "new"}, {"data .": "old"}
PLAIN, OUT_OF_BAND = Situation(), Situation(follows_out_of_band_change=True)
LOCKING = Situation(flags=("rw", "lock"))
RETRY = Situation(is_retry=True)


def verdict(action: str, situation: Situation, seen: Facts, direct: Facts, volume: Volume = DEFAULT) -> Verdict | None:
    """For a change, all facts but the outcome are those of the tree."""
    actor, *words = action.split(maxsplit=2)
    step = Step(1, actor, OWNER, *words)

    def result(facts: Facts) -> tuple[Facts, Facts]:
        tree = {key: value for key, value in facts.items() if step.is_change and key != "outcome"}
        return {key: value for key, value in facts.items() if key not in tree}, tree

    return check(step, volume, situation, result(seen), result(direct))


class OrderedOracleTest(unittest.TestCase):
    def test_equal_results_pass_and_only_a_wrong_change_ends_the_sequence(self) -> None:
        self.assertIsNone(verdict("a-3 append f b-10", OUT_OF_BAND, OK | NEW, OK | NEW))
        for action, ends in (("a-3 append f b-10", True), ("a-3 read f", False)):
            for seen in (OK | OLD, OK, OK | NEW | {"data ./extra": "new"}, NEW | {"outcome": "EIO"}):
                found = verdict(action, PLAIN, seen, OK | NEW)
                self.assertEqual(found and found.ends_sequence, ends)

    def test_kind_of_a_known_cause_covers_no_other_fault(self) -> None:
        stale, refused = {"outcome": "ESTALE"}, {"outcome": "ENOLCK"}
        for action, situation, seen, volume, kind in (
            ("a-3 pread 0", OUT_OF_BAND, OK | OLD, DEFAULT, "pread-data"),
            ("a-3 pread 0", LOCKING, stale, NFS3, "pread-ESTALE"),
            ("a-3 pwrite 0 b-10", LOCKING, refused | OLD, NFS3, "lock-refused"),
            ("a-3 pwrite 0 b-10", LOCKING, refused | OLD, DEFAULT, "pwrite-ENOLCK"),
            ("- kill a", RETRY, NEW | {"outcome": "ENOENT"}, DEFAULT, "retry-executed-again"),
            ("- kill a", replace(RETRY, is_name_reused=True), OK | OLD, DEFAULT, "retry-executed-again"),
            ("- kill a", RETRY, OK | OLD, DEFAULT, "kill-data"),
            ("- kill a", replace(RETRY, is_name_reused=True), stale | NEW, DEFAULT, "kill-ESTALE"),
            ("a-3 setfacl d default none", PLAIN, OK | NEW | {"acl ./d": "kept"}, DEFAULT, "setfacl-default-none-acl"),
        ):
            found = verdict(action, situation, seen, OK | NEW, volume)
            self.assertEqual(found and found.kind, kind, (action, situation, seen))

    def test_retry_may_not_succeed_where_the_first_call_was_refused(self) -> None:
        found = verdict("- kill a", replace(RETRY, is_name_reused=True), OK | NEW, {"outcome": "EEXIST"})
        self.assertEqual(found and found.kind, "retry-executed-again")

    def test_report_has_one_kind_for_each_difference_and_the_shortest_script_of_each_kind(self) -> None:
        sequence = next(each for each in generate(1).sequences if each.kind == "ordered")
        failures = [Failure(sequence, index, kind, []) for index, kind in ((5, "x"), (4, "y"), (3, "x"))]
        text = report.describe(Script("6.1", (sequence,)), failures, Counter())
        kinds = [line for line in text.splitlines() if line.startswith("kind: ")]
        self.assertEqual(kinds, ["kind: x", "kind: x", "kind: y"])
        self.assertEqual([str(Script("6.1", (sequence.until(at),))) in text for at in (3, 4, 5)], [True, True, False])

    def test_seed_that_compares_too_little_fails(self) -> None:
        script = Script("6.1", tuple(each for each in generate(1).sequences if each.kind == "ordered"))
        enough = Counter({name: 2 * least for name, least in report.REQUIRED_IF_ORDERED.items()})
        self.assertEqual(report.missing_coverage(script, enough), [])
        for name in enough:
            self.assertEqual(report.missing_coverage(script, Counter({**enough, name: 0})), [name])
