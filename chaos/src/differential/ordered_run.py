"""Carries out an ordered sequence. Each phase runs on the direct mount first, and then through Forebay.

A step starts as soon as the previous one has ended. The tree at the filer is part of the result of each change.
"""

import threading
from concurrent.futures import Future
from dataclasses import dataclass, replace

import calls
import ordered_oracle
import probes
import shell
from calls import Descriptor
from client_caches import ClientCaches, Situation
from facts import Facts, Tree
from mounts import MountError
from relay import Relay
from run import Failure, Lab, Run
from script import DESCRIPTOR_CALLS, FILER, NOBODY, OWNER, PROBES, Sequence, Step
from settings import CACHED, DIRECT


@dataclass(frozen=True)
class _Expectation:
    situation: Situation
    result: Facts
    tree: Facts


class OrderedRun(Run):
    def __init__(self, sequence: Sequence, lab: Lab) -> None:
        super().__init__(sequence, lab)
        self._cached, self._direct = (_Player(sequence, lab, tree) for tree in (CACHED, DIRECT))
        self._caches = ClientCaches(sequence)

    def prepare(self) -> None:
        while step := self.next_step(0):
            self._cached.take(step, 0)
            self._direct.take(step, 0)
            self._index += 1
        self._caches.start(self._direct.inspect())

    def advance(self, phase: int) -> None:
        steps = [step for step in self.sequence.steps[self._index :] if step.phase == phase]
        # The sequence keeps its slot, so that no step of another one delays its next. An event mostly waits.
        with self._working(takes_slot=steps[0].actor != NOBODY):
            expectations = [self._specify(step) for step in steps]
            for step, expectation in zip(steps, expectations, strict=True):
                if expectation and not self.has_ended:
                    self._replay(step, expectation)
                self._index += 1
            if self.has_ended or self._index == len(self.sequence.steps):
                self._cached.finish()
                self._direct.finish()

    def _specify(self, step: Step) -> _Expectation | None:
        """Takes a step on the direct mount, unless its result there could depend on timing."""
        self._note_progress()
        situation = self._caches.prepare(step)
        if not situation:
            self.counts["ordered steps left out"] += 1
            return None
        try:
            result = self._direct.take(step, situation.mount)
        except MountError as error:
            raise RuntimeError(f"the direct mount failed: {error}") from error
        tree = self._direct.inspect() if step.is_change else None
        if step.actor not in (FILER, NOBODY):
            # Mounting takes time, which would separate the steps through Forebay.
            self._lab.mounts.root(step.actor, self.sequence.volume, CACHED, situation.mount)
        self._caches.record(step, result.get("outcome") == calls.OK, tree)
        return _Expectation(situation, result, tree.facts if tree else {})

    def _replay(self, step: Step, expected: _Expectation) -> None:
        self._note_progress()
        if step.actor == NOBODY:
            self._cause_event(step)
        result = self._cached.take(step, expected.situation.mount)
        tree = self._cached.inspect().facts if step.is_change else {}
        self.counts.update(ordered_oracle.coverage(step, expected.situation, expected.result))
        results = (result, tree), (expected.result, expected.tree)
        verdict = ordered_oracle.check(step, self.sequence.volume, expected.situation, *results)
        if verdict:
            self.failures.append(Failure(self.sequence, self._index, verdict.kind, verdict.differences))
            self.has_ended = verdict.ends_sequence

    def _cause_event(self, step: Step) -> None:
        volume, mounts = self.sequence.volume, self._lab.mounts
        if step.verb == "refresh":
            self._lab.host.refresh(mounts.addresses.first_node(volume), f"/{volume.name}")
        else:
            self._lab.host.stop(step.verb, mounts.node(step.argument, volume))


class _Player:
    """Takes steps on one tree."""

    def __init__(self, sequence: Sequence, lab: Lab, tree: str) -> None:
        self._sequence, self._lab, self._tree = sequence, lab, tree
        self._descriptors: dict[str, Descriptor] = {}
        # The step whose reply was lost, with its relay and its result.
        self._unanswered: tuple[Step, Relay, Future[Facts]] | None = None

    def take(self, step: Step, mount: int) -> Facts:
        """`mount` says which of its mounts the machine uses."""
        sequence = self._sequence
        if step.actor == NOBODY:
            return self._retry() if step.verb == "kill" else {}
        if step.actor == FILER:
            return self._lab.filer.take(sequence, self._tree, step)
        if step.verb == "unanswered":
            return self._lose_reply(step.inner)
        directory = f"{self._lab.mounts.root(step.actor, sequence.volume, self._tree, mount)}/{sequence.number}"
        if step.verb == "sh":
            return {"outcome": shell.outcome(*shell.run(step.argument, step.user, directory, sequence.name))}
        arguments = sequence.arguments(step, directory)
        if step.verb in PROBES:
            return probes.observe(step.verb, arguments[0], step.user)
        if step.verb in DESCRIPTOR_CALLS:
            return self._descriptors.setdefault(step.actor, Descriptor()).use(step.verb, arguments, step.user)
        return calls.change(step.verb, arguments, step.user)

    def inspect(self) -> Tree:
        return self._lab.filer.inspect(self._sequence, self._tree)

    def finish(self) -> None:
        self._retry()
        for descriptor in self._descriptors.values():
            descriptor.use("close", [], OWNER)

    def _lose_reply(self, step: Step) -> Facts:
        """Returns when the server has answered the step's change, or when the step has ended without one."""
        sequence, mounts = self._sequence, self._lab.mounts
        has_paused, result = threading.Event(), Future[Facts]()
        relay = Relay(mounts.server(step.actor, sequence.volume, self._tree), has_paused.set)
        directory = f"{mounts.relayed_root(step.actor, sequence.volume, self._tree, relay.port)}/{sequence.number}"

        def call() -> None:
            result.set_result(calls.change(step.verb, sequence.arguments(step, directory), step.user))
            has_paused.set()

        threading.Thread(target=call, daemon=True).start()
        has_paused.wait()
        if result.done():
            return result.result()
        self._unanswered = step, relay, result
        return {"outcome": ordered_oracle.UNANSWERED}

    def _retry(self) -> Facts:
        """Lets the client repeat its unanswered call at the next node, and returns the result of that step."""
        if not self._unanswered:
            return {}
        (step, relay, result), self._unanswered = self._unanswered, None
        neighbour = replace(step.machine, host=step.machine.neighbour)
        relay.fail_over(self._lab.mounts.server(str(neighbour), self._sequence.volume, self._tree))
        return result.result()
