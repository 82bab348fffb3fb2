"""Derives the lock sequences of a seed.

A sequence has one episode of each kind, and each episode starts with a file that has no locks. The
generator cannot know who is granted what, so some steps of a random walk are skipped when they run.
"""

from random import Random

from operations import NAMES
from script import FILER, LOCK_CLIENTS, NOBODY, OTHER_USER, OWNER, WORKSTATION, Process, Sequence, Step
from settings import Volume

# For each volume. An emulated machine gets fewer.
SEQUENCES, EMULATED_SEQUENCES = 4, 2
# Ranges consist of these few records, so that many overlap.
RECORDS = 6
# The last size puts the offsets on both sides of 2^31 and 2^32.
RECORD_SIZES = (1, 4096, 1 << 30)
_MODES = ("shared", "exclusive")
_WORKSTATION = Process(WORKSTATION, OWNER)


def generate(seed: int, kernel: str, first_number: int, phase: int) -> list[Sequence]:
    """Returns sequences that start in `phase`."""
    random = Random(f"{seed} locks")
    # At least one source holds locks, so that every seed has a workstation.
    sources = random.sample([4, 4, 3], 2)
    volumes = [Volume(f"locks{nodes}", nodes, source) for nodes, source in zip((1, 3), sources, strict=True)]
    volumes = [volume.with_working_locks() for volume in volumes]
    volumes *= SEQUENCES if kernel == "6.1" else EMULATED_SEQUENCES
    return [
        _Author(Random(f"{seed} locks {index}"), phase).write(first_number + index, volume)
        for index, volume in enumerate(volumes)
    ]


class _Author:
    """Writes one sequence."""

    def __init__(self, random: Random, phase: int) -> None:
        self._random, self._phase = random, phase
        self._size = random.choice(RECORD_SIZES)
        self._steps = [Step(0, FILER, OWNER, "sh", 'touch "./$F"; chmod 666 "./$F"')]
        self._processes = [Process(client, OWNER) for client in LOCK_CLIENTS]
        self._processes += [Process(random.choice(LOCK_CLIENTS), OTHER_USER)]

    def write(self, number: int, volume: Volume) -> Sequence:
        episodes = [self._convert, self._contend, self._overtake, self._cancel]
        if not volume.has_local_locks:
            self._processes.insert(0, _WORKSTATION)
            episodes.append(self._alternate)
        # A server that reports no cycles would otherwise end most sequences before their other episodes.
        for episode in [*self._random.sample(episodes, len(episodes)), self._cross]:
            episode()
            self._steps.append(Step(self._phase, NOBODY, 0, "release"))
            # Nothing may be left of the episode.
            [checker] = self._choose(1)
            self._add(checker, "try", "exclusive 0-")
            self._add(checker, "close")
        return Sequence(number, volume, self._random.choice(NAMES), tuple(self._steps), "locks")

    def _convert(self) -> None:
        """Splits, merges and converts ranges, without waiting."""
        self._walk(self._choose(3), 16, {"try": 5, "test": 2, "unlock": 2}, 0.1)

    def _contend(self) -> None:
        self._walk(self._processes, 14, {"wait": 6, "try": 1, "test": 1, "unlock": 2, "cancel": 1, "close": 1}, 0.25)

    def _overtake(self) -> None:
        """Asks for a lock that conflicts only with a blocked waiter."""
        holder, waiter, latecomer = self._choose(3)
        if self._processes[-1].is_nfs3:
            # A standalone node has a table for each version, and a wait for the same client never reaches the server.
            latecomer = self._processes[-1]
            holder = latecomer._replace(user=OWNER)
            [waiter] = (each for each in self._processes if each.is_nfs3 and each.client != holder.client)
        if self._random.random() < 0.7:
            held, wanted, free = (f"{mode} {self._around(2)}" for mode in ("shared", "exclusive", "shared"))
        else:
            held, wanted, free = (f"exclusive {self._span(*records)}" for records in ((0, 1), (1, 3), (3, 4)))
        self._add(holder, "wait", held)
        # This also opens the file, so that the waiter's request arrives sooner.
        self._add(waiter, "try", wanted)
        self._add(waiter, "wait", wanted)
        self._add(latecomer, "wait", free)

    def _cancel(self) -> None:
        """Cancels a wait, which must neither get the lock later nor keep it from others."""
        holder, waiter, successor = self._choose(3)
        self._add(holder, "try", f"exclusive {self._around(2)}")
        self._add(waiter, "wait", f"{self._random.choice(_MODES)} {self._around(2)}")
        self._add(waiter, "cancel")
        self._add(holder, "close")
        self._add(successor, self._random.choice(["try", "wait"]), f"exclusive {self._around(2)}")

    def _alternate(self) -> None:
        """Passes a lock from the workstation to a client that waits for it, and back."""
        client = self._random.choice([each for each in self._processes if each != _WORKSTATION])
        first, second = self._random.sample(["exclusive", self._random.choice(_MODES)], 2)
        self._add(_WORKSTATION, "try", f"{first} {self._around(2)}")
        for holder, waiter, mode in ((_WORKSTATION, client, second), (client, _WORKSTATION, first)):
            self._add(waiter, "test", f"{mode} {self._span(2, 2)}")
            self._add(waiter, "try", f"{mode} {self._around(2)}")
            self._add(waiter, "wait", f"{mode} {self._around(2)}")
            self._add(holder, "close")

    def _cross(self) -> None:
        """Makes processes of two NFSv3 clients wait for each other."""
        pair = self._random.sample([each for each in self._processes[:-1] if each.is_nfs3], 2)
        records = [self._span(each, each) for each in self._random.sample(range(RECORDS), 2)]
        for process, record in zip(pair, records, strict=True):
            self._add(process, "try", f"exclusive {record}")
        for process, record in zip(pair, reversed(records), strict=True):
            self._add(process, "wait", f"{self._random.choice(_MODES)} {record}")

    def _walk(self, processes: list[Process], steps: int, weights: dict[str, int], flock_share: float) -> None:
        random = self._random
        flockers = [each for each in processes if random.random() < flock_share]
        for verb in random.choices(list(weights), list(weights.values()), k=steps):
            process, first = random.choice(processes), random.randrange(RECORDS)
            extent = self._span(first, first + random.choice([0, 0, 1, 2, RECORDS]))
            if process in flockers and verb != "test":
                extent = "flock"
            arguments = {"unlock": extent, "cancel": "", "close": ""}
            self._add(process, verb, arguments.get(verb, f"{random.choice(_MODES)} {extent}"))

    def _choose(self, count: int) -> list[Process]:
        return self._random.sample(self._processes, count)

    def _around(self, record: int) -> str:
        """Returns `flock` or a range that includes a record."""
        span = self._span(self._random.randint(0, record), self._random.randint(record, RECORDS))
        return self._random.choice(["flock", span])

    def _span(self, first: int, last: int) -> str:
        """Returns the range of some records. Beyond the last one, it is open-ended."""
        return f"{first * self._size}-{(last + 1) * self._size - 1 if last < RECORDS else ''}"

    def _add(self, process: Process, verb: str, argument: str = "") -> None:
        self._steps.append(Step(self._phase, process.client, process.user, verb, argument))
