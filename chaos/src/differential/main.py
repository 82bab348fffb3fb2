"""The entry point of the differential test's parts. mod.rs calls it on the host and in both guests.

generate SEED                              print a script
shrink SCRIPT                              print a script of shorter variants
plan SCRIPT FILER                          print as JSON the kernel and the exports that a script needs
filer ADDRESS                              serve a client guest's requests
client SCRIPT FILER SPARE NODE CLUSTER...  run a script; the exit status is DIFFERENT if it finds a difference
"""

import ctypes
import json
import os
import sys
import time
from collections import Counter
from pathlib import Path

import executor
import filer
import generator
import report
import shrink
from mounts import Addresses, Mounts
from script import Script, parse

# Python itself exits with 1 after an exception.
DIFFERENT = 3


def main(arguments: list[str]) -> int:
    os.umask(0o022)
    _keep_freed_memory()
    match arguments:
        case ["generate", seed]:
            print(generator.generate(int(seed)), end="")
        case ["shrink", path]:
            print(shrink.variants(_read(path)), end="")
        case ["plan", path, address]:
            print(json.dumps(_plan(_read(path), address)))
        case ["filer", address]:
            filer.serve(address)
        case ["client", path, address, spare, standalone, *cluster]:
            return _run(_read(path), Addresses(address, standalone, cluster, spare))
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


def _plan(script: Script, address: str) -> dict[str, object]:
    def exports(nodes: int) -> list[str]:
        return [export for volume in script.volumes if volume.nodes == nodes for export in volume.exports(address)]

    return {"kernel": script.kernel, "standalone": exports(1), "cluster": exports(3)}


def _run(script: Script, addresses: Addresses) -> int:
    runs = executor.execute(script, filer.Filer(addresses.filer), Mounts(addresses), _wait_for_nodes)
    failures = [run.failure for run in runs if run.failure]
    counts = sum((run.counts for run in runs), Counter[str]())
    print("MARK report", report.describe(script, failures, counts), sep="\n", flush=True)
    if failures:
        return DIFFERENT
    if missing := report.missing_coverage(script, counts):
        sys.exit(f"the run compared no {', no '.join(missing)}")
    return 0


def _wait_for_nodes() -> None:
    print("MARK prepared", flush=True)
    while not os.path.exists("/run/lab/serving"):
        time.sleep(0.05)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
