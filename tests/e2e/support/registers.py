"""Clients that write and read one register and take down what they were told, and whether anything explains it."""

from __future__ import annotations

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
        key: which register.
        write: the value that was written, None for a read.
        read: the value that was read; None for a write, and for a register without a value.
        began: when it was sent.
        ended: when it was answered; never, if it is not known whether it happened.
    """

    key: str
    write: str | None
    read: str | None
    began: float
    ended: float


class Recorder:
    """One client in a thread, which writes values that nobody writes twice, and reads."""

    def __init__(self, endpoints: str, key: str, number: int, pause: float = 0.005) -> None:
        self.last_success = 0.0
        self._pause = pause
        self._endpoints, self._key, self._number = endpoints, key, number
        self._calls: list[Call] = []
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def stop(self) -> list[Call]:
        """End it; everything it was told."""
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
                self._stop.wait(self._pause)  # a history that is not searched for ever

    def _write(self, client: Client, value: str) -> None:
        began = time.monotonic()
        try:
            client.put(self._key, value)
        except CoordError as error:
            if not error.outcome_known:
                self._calls.append(Call(self._key, value, None, began, FOREVER))
            return
        self.last_success = time.monotonic()
        self._calls.append(Call(self._key, value, None, began, self.last_success))

    def _read(self, client: Client) -> None:
        began = time.monotonic()
        try:
            found = client.get(self._key)
        except CoordError:
            return
        text = None if found is None else found.text
        self._calls.append(Call(self._key, None, text, began, time.monotonic()))


def is_linearizable(calls: Sequence[Call]) -> bool:
    """True if the calls to one register can be put in an order that explains every answer and respects time.

    The search of Wing and Gong, with Lowe's memory of what was tried: a call may come next if no other that is left
    had ended before it began. No value may be written twice.
    """
    order = sorted(_decided(calls), key=lambda call: call.began)
    seen: set[tuple[int, frozenset[int], str | None]] = set()
    trail: list[tuple[int, frozenset[int], str | None]] = [(0, frozenset(), None)]
    # A state is: how many of the earliest calls are done without a gap, which others are, and the register's value.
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
    """The calls without those of unknown outcome that nobody saw; one that was seen had happened by then."""
    seen: dict[str | None, float] = {}
    for call in calls:
        if call.write is None:
            seen[call.read] = min(call.ended, seen.get(call.read, FOREVER))
    ended = [replace(call, ended=seen.get(call.write, FOREVER)) if call.ended == FOREVER else call for call in calls]
    return [call for call in ended if call.ended != FOREVER]


def _next(order: Sequence[Call], done: int, ahead: frozenset[int]) -> list[int]:
    """Calls that may come next; `order` is by their beginnings."""
    found: list[int] = []
    limit = FOREVER
    for number in range(done, len(order)):
        if order[number].began > limit:
            break
        if number not in ahead:
            found.append(number)
            limit = min(limit, order[number].ended)
    return found
