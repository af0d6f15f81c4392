"""A write load for tests that change a running cluster."""

import threading

from coord import Client
from coord.errors import CoordError


class BackgroundWriter:
    """Keeps putting new keys and records those that were acknowledged."""

    def __init__(self, endpoints: str) -> None:
        self.acknowledged: list[str] = []
        self._endpoints = endpoints
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def stop(self) -> None:
        self._stop.set()
        self._thread.join()

    def _run(self) -> None:
        with Client(self._endpoints, timeout=10) as client:
            number = 0
            while not self._stop.is_set():
                number += 1
                try:
                    client.put(f"kept/{number}", "x")
                except CoordError:
                    continue
                self.acknowledged.append(f"kept/{number}")
