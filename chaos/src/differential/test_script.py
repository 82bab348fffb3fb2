"""Checks that seeds are repeatable, and that a printed script is the one that ran."""

import unittest
from random import Random
from unittest.mock import Mock

import shrink
from generator import generate
from run import Failure
from script import CHANGES, DESCRIPTOR_CALLS, MOUNT_OPTIONS, NODE_EVENTS, VERSIONS, Sequence, parse


class ScriptTest(unittest.TestCase):
    def test_seed_determines_a_script_that_survives_printing(self) -> None:
        for seed in range(1, 31):
            script = generate(seed)
            self.assertEqual(script, generate(seed))
            self.assertEqual(script, parse(str(script)))
            for sequence in script.sequences:
                phases = [step.phase for step in sequence.steps]
                self.assertEqual(phases, sorted(phases))

    def test_seed_has_ordered_sequences_with_every_verb_client_and_source(self) -> None:
        ordered = [sequence for sequence in generate(1).sequences if sequence.kind == "ordered"]
        steps = [step for sequence in ordered for step in sequence.steps]
        verbs = {*CHANGES, *DESCRIPTOR_CALLS, *NODE_EVENTS, "unanswered"}
        self.assertEqual(verbs - {step.verb for step in steps}, set())
        clients = {(step.version, step.machine.option) for step in steps if step.verb == "open"}
        self.assertEqual(len(clients), len(VERSIONS) * len(MOUNT_OPTIONS))
        for setting in ("nodes", "source", "connections", "server", "squash", "subtree_check", "tier"):
            self.assertGreater(len({getattr(sequence.volume, setting) for sequence in ordered}), 1, setting)

    def test_node_stops_in_a_cluster_and_in_a_phase_of_its_own(self) -> None:
        start = "volume v nodes=3\nordered 0 v f\n1 a-3 1000 unanswered unlink f\n2 - 0 kill a\n"
        parse(start + "ordered 1 v f\n2 - 0 kill a")
        for rest in ("2 a-3 1000 read $F", "ordered 1 v f\n2 - 0 drain a", "3 a-3 1000 unanswered unlink g"):
            self.assertRaises(ValueError, parse, start + rest)
        for old, new in ((" nodes=3", ""), ("kill a", "kill b"), ("unlink f", "append f a-10"), ("unlink f", "unlink")):
            self.assertRaises(ValueError, parse, start.replace(old, new))

    def test_variants_of_a_timed_sequence_keep_the_first_tree_and_the_last_step(self) -> None:
        original = generate(1).sequences[0]
        variants = shrink.variants(original, Random(0))
        self.assertLess(min(len(variant.steps) for variant in variants), len(original.steps))
        for variant in variants:
            self.assertEqual((variant.steps[0], variant.steps[-1]), (original.steps[0], original.steps[-1]))

    def test_shrinking_ends_with_the_steps_that_cause_the_same_kind(self) -> None:
        steps = "".join(f"1 a-3 1000 mkdir d{number}\n" for number in range(24))
        [original] = parse(f"volume v\nordered 0 v f\n{steps}").sequences
        causes = (original.steps[1], original.steps[4], original.steps[9], original.steps[-1])

        def run(sequence: Sequence) -> Mock:
            kind = "planted" if set(causes) <= set(sequence.steps) else "another"
            return Mock(failures=[Failure(sequence, len(sequence.steps) - 1, kind, [])])

        [best] = shrink.shortest([run(original)], lambda variants: [run(each) for each in variants])
        self.assertEqual(best.failures[0].sequence.steps, causes)

    def test_malformed_script_is_refused(self) -> None:
        start = "volume v\nsequence 0 v f\n"
        steps = ("1 old-4.2 1000 raed $F", "1 someone 1000 read $F", "1 old-3 7 read $F", "1 filer 1000 read $F")
        for text in ("", "volume v colour=red", "sequence 0 unknown f", *(start + step for step in steps)):
            self.assertRaises(ValueError, parse, text)
        self.assertRaises(ValueError, parse, start + "2 old-3 1000 read $F\n1 old-3 1000 read $F")
