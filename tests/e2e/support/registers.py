"""Clients that record their reads and writes of a register, and a linearizability checker."""

import itertools
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace

from coord import Client
from coord.errors import CoordError

FOREVER = float("inf")


@dataclass(frozen=True, slots=True)
class Call:
    """One call to a register.

    Attributes:
        key: The register's key.
        write: The value written, or None for a read.
        read: The value read, or None for a write or an empty register.
        began: When the request was sent.
        ended: When the response arrived; infinite if the outcome is unknown.
    """

    key: str
    write: str | None
    read: str | None
    began: float
    ended: float


class Recorder:
    """A client thread that performs reads and writes unique values."""

    def __init__(self, endpoints: str, key: str, number: int, pause: float = 0.005) -> None:
        self.last_success = 0.0
        self._pause = pause
        self._endpoints = endpoints
        self._key = key
        self._number = number
        self._calls: list[Call] = []
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def stop(self) -> list[Call]:
        """Stop the client and return its history."""
        self._stop.set()
        self._thread.join()
        return self._calls

    def _run(self) -> None:
        with Client(self._endpoints, timeout=10) as client:
            for count in itertools.count():
                if self._stop.is_set():
                    return
                self._write(client, f"{self._number}-{count}")
                self._read(client)
                self._stop.wait(self._pause)  # keeps the history short enough to check

    def _write(self, client: Client, value: str) -> None:
        began = time.monotonic()
        try:
            client.put(self._key, value)
        except CoordError as error:
            if not error.outcome_known:
                self._calls.append(Call(self._key, write=value, read=None, began=began, ended=FOREVER))
            return

        self.last_success = time.monotonic()
        self._calls.append(Call(self._key, write=value, read=None, began=began, ended=self.last_success))

    def _read(self, client: Client) -> None:
        began = time.monotonic()
        try:
            found = client.get(self._key)
        except CoordError:
            return

        text = None if found is None else found.text
        self._calls.append(Call(self._key, write=None, read=text, began=began, ended=time.monotonic()))


def is_linearizable(calls: Sequence[Call]) -> bool:
    """Return whether the calls to one register are linearizable.

    This is the Wing and Gong search with Lowe's memoization: a call may come next if no remaining call ended before it
    began. Written values must be unique.
    """
    order = sorted(_decided(calls), key=lambda call: call.began)
    seen: set[tuple[int, frozenset[int], str | None]] = set()
    trail: list[tuple[int, frozenset[int], str | None]] = [(0, frozenset(), None)]

    # A state is the length of the completed prefix, the set of other completed calls, and the register's value.
    while trail:
        done, ahead, value = trail.pop()
        while done in ahead:
            ahead = ahead - {done}
            done += 1

        if done == len(order):
            return True
        if (done, ahead, value) in seen:
            continue
        seen.add((done, ahead, value))

        for number in reversed(_next(order, done, ahead)):
            call = order[number]
            if call.write is not None:
                trail.append((done, ahead | {number}, call.write))
            elif call.read == value:
                trail.append((done, ahead | {number}, value))
    return False


def _decided(calls: Sequence[Call]) -> list[Call]:
    """Drop unobserved writes of unknown outcome. An observed one had taken effect by the time it was read."""
    seen: dict[str | None, float] = {}
    for call in calls:
        if call.write is None:
            seen[call.read] = min(call.ended, seen.get(call.read, FOREVER))
    ended = [replace(call, ended=seen.get(call.write, FOREVER)) if call.ended == FOREVER else call for call in calls]
    return [call for call in ended if call.ended != FOREVER]


def _next(order: Sequence[Call], done: int, ahead: frozenset[int]) -> list[int]:
    """Find the calls that may come next. `order` is sorted by start time."""
    found: list[int] = []
    limit = FOREVER
    for number in range(done, len(order)):
        if order[number].began > limit:
            break
        if number not in ahead:
            found.append(number)
            limit = min(limit, order[number].ended)
    return found
