"""Runs lock sequences against a simulated server, with and without planted faults."""

import unittest
from collections import Counter
from collections.abc import Collection
from random import Random

import lock_generator
import report
from lock_oracle import DEADLOCK, DENIED, INTERRUPTED, OK, Table, Trial, Violation
from script import LAST_BYTE, WORKSTATION, Lock, Process, Script, Sequence, parse

A, B, C, D = Process("old-3", 1000), Process("other-3", 1000), Process("old-3", 1001), Process("old-4.2", 1000)


class Server:
    """Implements `lock_oracle.Processes`. It chooses the order of grants and the victim of a cycle at random."""

    def __init__(self, random: Random, fault: str) -> None:
        self._random, self._fault = random, fault
        self._table = Table()
        self._outcomes: dict[Process, str] = {}

    def send(self, process: Process, verb: str, lock: Lock | None) -> None:
        table = self._table
        if verb == "cancel":
            if self._fault != "cancelled wait is granted":
                del table.waiting[process]
            self._outcomes[process] = INTERRUPTED
        elif not lock or verb == "unlock":
            if lock or self._fault != "close keeps locks":
                table.unlock(lock if lock and self._fault != "unlock ignores its range" else Lock(process))
            self._outcomes[process] = OK
        elif verb == "wait":
            table.waiting[process] = lock
        else:
            self._outcomes[process] = DENIED if self._is_blocked(lock) else OK
            if verb == "try" and self._outcomes[process] == OK:
                table.grant(lock)
        if verb == "wait" or self._fault != "waiters are not woken":
            self._end_waits()

    def receive(self, processes: Collection[Process], seconds: float) -> tuple[Process, str] | None:
        ready = [each for each in processes if each in self._outcomes]
        return (process := self._random.choice(ready), self._outcomes.pop(process)) if ready else None

    def _end_waits(self) -> None:
        table = self._table
        for lock in self._random.sample(list(table.waiting.values()), len(table.waiting)):
            is_holder = any(each.process == lock.process for each in table.held)
            if not self._is_blocked(lock) and not self._is_queued(lock):
                table.grant(lock)
                self._outcomes[lock.process] = OK
            elif table.closes_cycle(lock) and self._fault != "cycle is not reported":
                self._outcomes[lock.process] = DEADLOCK
            elif is_holder and self._fault == "chain is taken for a cycle":
                self._outcomes[lock.process] = DEADLOCK
            else:
                continue
            del table.waiting[lock.process]

    def _is_blocked(self, lock: Lock) -> bool:
        blockers = self._table.blockers(lock)
        if self._fault == "versions do not exclude each other":
            return any(each.is_nfs3 == lock.process.is_nfs3 for each in blockers)
        if self._fault == "clients overlook the workstation":
            return any(each.client != WORKSTATION for each in blockers)
        if self._fault == "workstation overlooks the clients" and lock.process.client == WORKSTATION:
            return False
        return bool(blockers)

    def _is_queued(self, lock: Lock) -> bool:
        queue = Table()
        queue.held = [each for each in self._table.waiting.values() if self._table.blockers(each)]
        return self._fault == "blocked waiter blocks others" and bool(queue.blockers(lock))


def run(sequence: Sequence, seed: int, fault: str = "") -> Counter[str]:
    trial = Trial(Server(Random(seed), fault), 0)
    for step in sequence.steps[1:]:
        trial.take(step)
    trial.abandon()
    return trial.counts + Counter(["lock sequences"])


def holding(*locks: Lock) -> Table:
    table = Table()
    for lock in locks:
        table.grant(lock)
    return table


class LockOracleTest(unittest.TestCase):
    def test_correct_server_passes_with_any_order_of_grants_and_any_victim(self) -> None:
        for seed in range(100):
            script = Script("6.12", tuple(lock_generator.generate(seed, "6.12", 0, 1)))
            counts = sum((run(each, seed) for each in script.sequences), Counter[str]())
            self.assertEqual(report.missing_coverage(script, counts), [])
            counts["lock sequences"] //= 2
            self.assertEqual(report.missing_coverage(script, counts), ["lock sequences"])

    def test_most_seeds_find_each_planted_fault(self) -> None:
        for fault in (
            "blocked waiter blocks others",
            "cycle is not reported",
            "chain is taken for a cycle",
            "cancelled wait is granted",
            "waiters are not woken",
            "versions do not exclude each other",
            "clients overlook the workstation",
            "workstation overlooks the clients",
            "unlock ignores its range",
            "close keeps locks",
        ):
            found = 0
            for seed in range(20):
                try:
                    for sequence in lock_generator.generate(seed, "6.1", 0, 1):
                        run(sequence, seed, fault)
                except Violation:
                    found += 1
            self.assertGreaterEqual(found, 16, fault)

    def test_run_without_conflicts_with_the_workstation_compares_too_little(self) -> None:
        script = Script("6.1", tuple(lock_generator.generate(1, "6.1", 0, 1)))
        alone = parse("\n".join(line for line in str(script).splitlines() if WORKSTATION not in line))
        counts = sum((run(each, 1) for each in alone.sequences), Counter[str]())
        expected = [f"lock requests blocked {word} the workstation" for word in ("at", "by")]
        self.assertEqual(report.missing_coverage(alone, counts), expected)

    def test_workstation_needs_a_source_that_holds_locks(self) -> None:
        text = f"volume v source=4\nlocks 0 v f\n1 {WORKSTATION} 1000 try shared 0-"
        parse(text)
        self.assertRaises(ValueError, parse, text.replace("source=4", "source=3 locks=local"))

    def test_conversion_and_unlock_split_a_range(self) -> None:
        table = holding(Lock(A, "exclusive"), Lock(A, "shared", 2, 5))
        table.unlock(Lock(A, "", 4, 6))
        for mode, expected in (("shared", [0, 1, 7, LAST_BYTE]), ("exclusive", [0, 1, 2, 3, 7, LAST_BYTE])):
            blocked = [byte for byte in (*range(8), LAST_BYTE) if table.blockers(Lock(B, mode, byte, byte))]
            self.assertEqual(blocked, expected)
        self.assertFalse(table.blockers(Lock(A, "exclusive")))

    def test_only_a_cycle_between_two_nfs3_clients_is_closed(self) -> None:
        for other, expected in ((B, True), (C, False), (D, False)):
            table = holding(Lock(A, "exclusive", 0, 0), Lock(other, "exclusive", 1, 1))
            table.waiting[A] = Lock(A, "shared", 1, 1)
            self.assertEqual(table.is_defined("wait", Lock(other, "shared", 0, 0)), expected)

    def test_malformed_lock_step_is_refused(self) -> None:
        start = "volume v\nlocks 0 v f\n1 old-3 1000 wait shared 0-\n"
        parse(start + "1 other-3 1000 unlock flock")
        for action in ("try 0-1", "try shared 2-1", "test shared flock", "unlock shared 0-", "cancel 0-", "read f"):
            self.assertRaises(ValueError, parse, f"{start}1 old-3 1000 {action}")
        for step in ("2 old-3 1000 close", "1 new-3 1000 close", "1 filer 1000 sh true"):
            self.assertRaises(ValueError, parse, start + step)
