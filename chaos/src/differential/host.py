"""Asks the host for what an operator would do to the nodes. mod.rs reads the requests from the guest's console."""

import itertools
import os
import threading
import time

# A request that takes longer is taken to hang.
REQUEST_LIMIT_SECONDS = 240
POLL_SECONDS = 0.05


class Host:
    def __init__(self) -> None:
        self._numbers = itertools.count()
        self._drain_lock = threading.Lock()
        self._drained: set[str] = set()

    def start_nodes(self) -> None:
        _ask("prepared", "serving")

    def refresh(self, address: str, export: str) -> None:
        self._request(f"refresh {address} {export}")

    def drain(self, address: str) -> None:
        """Drains a node of the cluster and starts it again. All sequences that ask for that share one drain."""
        with self._drain_lock:
            if address not in self._drained:
                self._request(f"drain {address}")
                self._drained.add(address)

    def _request(self, action: str) -> None:
        number = next(self._numbers)
        _ask(f"request {number} {action}", f"done-{number}")


def _ask(mark: str, signal: str) -> None:
    # One write, so that the lines of two threads do not mix.
    os.write(1, f"MARK {mark}\n".encode())
    deadline = time.monotonic() + REQUEST_LIMIT_SECONDS
    while not os.path.exists(f"/run/lab/{signal}"):
        if time.monotonic() > deadline:
            raise RuntimeError(f"the host did not answer `{mark}` within {REQUEST_LIMIT_SECONDS} s")
        time.sleep(POLL_SECONDS)
