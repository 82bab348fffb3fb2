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
        self._stop_lock = threading.Lock()
        # How each node was stopped in this phase.
        self._stopped: dict[str, str] = {}

    def start_nodes(self) -> None:
        _ask("prepared", "serving")

    def refresh(self, address: str, export: str) -> None:
        self._request(f"refresh {address} {export}")

    def stop(self, way: str, address: str) -> None:
        """Stops a node by `drain` or `kill`, once for all sequences that ask in a phase.

        A drained node starts again at once, and a killed one at the end of the phase.
        """
        with self._stop_lock:
            if address not in self._stopped:
                self._request(f"{way} {address}")
                self._stopped[address] = way

    def end_phase(self) -> None:
        for address, way in self._stopped.items():
            if way == "kill":
                self._request(f"start {address}")
        self._stopped.clear()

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
