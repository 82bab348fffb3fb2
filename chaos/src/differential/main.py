"""The entry point of the differential test's parts. mod.rs calls it on the host and in both guests.

generate SEED                     print a script
locks SEED                        print only the lock sequences of that script
shrink SCRIPT                     print the script, marked so that its run tries shorter variants
plan SCRIPT FILER NODES           print as JSON the kernel and the exports that a script needs
filer ADDRESS                     serve a client guest's requests
client SCRIPT FILER SPARES NODES  run a script; the exit status is DIFFERENT if it finds a difference

SPARES are two unused addresses. NODES are the addresses STANDALONE TIER CLUSTER...
"""

import ctypes
import json
import os
import sys
from collections import Counter
from dataclasses import replace
from pathlib import Path

import executor
import filer
import generator
import report
from host import Host
from mounts import Mounts
from script import Script, parse
from settings import Addresses

# Python itself exits with 1 after an exception.
DIFFERENT = 3


def main(arguments: list[str]) -> int:
    os.umask(0o022)
    _keep_freed_memory()
    match arguments:
        case ["generate", seed]:
            print(generator.generate(int(seed)), end="")
        case ["locks", seed]:
            script = generator.generate(int(seed))
            print(Script(script.kernel, tuple(each for each in script.sequences if each.kind == "locks")), end="")
        case ["shrink", path]:
            print(replace(_read(path), shrinks=True), end="")
        case ["plan", path, address, standalone, tier, *cluster]:
            print(json.dumps(_plan(_read(path), Addresses(address, standalone, tier, cluster))))
        case ["filer", address]:
            filer.serve(address)
        case ["client", path, address, new, other, standalone, tier, *cluster]:
            return _run(_read(path), Addresses(address, standalone, tier, cluster), (new, other))
        case _:
            sys.exit(__doc__)
    return 0


def _keep_freed_memory() -> None:
    """Makes malloc reuse large buffers. In a guest, the page faults of a new one cost more than reading a file."""
    trim_threshold, mmap_threshold, arena_max = -1, -3, -8
    for option, value in ((trim_threshold, 256 << 20), (mmap_threshold, 32 << 20), (arena_max, 1)):
        ctypes.CDLL(None).mallopt(option, value)


def _read(path: str) -> Script:
    return parse(Path(path).read_text())


def _plan(script: Script, addresses: Addresses) -> dict[str, object]:
    def exports(nodes: int) -> list[str]:
        volumes = [volume for volume in script.volumes if volume.nodes == nodes]
        return [each for volume in volumes for each in volume.exports(addresses.source(volume))]

    tier = [volume.tier_export(addresses.first_node(volume)) for volume in script.volumes if volume.tier]
    return {"kernel": script.kernel, "standalone": exports(1), "cluster": exports(3), "tier": tier}


def _run(script: Script, addresses: Addresses, spares: tuple[str, str]) -> int:
    runs = executor.execute(script, filer.Filer(addresses.filer), Mounts(addresses, spares), Host())
    failures = [failure for run in runs for failure in run.failures]
    counts = sum((run.counts for run in runs), Counter[str]())
    remarks = [run.remark for run in runs if run.remark]
    print("MARK report", *remarks, report.describe(script, failures, counts), sep="\n", flush=True)
    if missing := report.missing_coverage(script, counts):
        sys.exit(f"the run compared too few {', '.join(missing)}")
    return DIFFERENT if failures else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
