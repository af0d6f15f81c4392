"""The takes of a rate limit's last period, with which it keeps every period within its quota.

A list of all takes would grow with the rate. The takes of each twentieth of a period are therefore merged into one
*slot*, which has the time of the last. Tokens can come back that much too late, but never too early.
"""

from __future__ import annotations

from typing import Final

SLOTS: Final = 20

type Window = tuple[tuple[int, int], ...]
"""For each slot, oldest first: the time of its last take in Unix microseconds, and the number of tokens taken."""


def since(window: Window, start: int) -> Window:
    """Return the slots that have a take after `start`."""
    while window and window[0][0] <= start:
        window = window[1:]
    return window


def total(window: Window) -> int:
    """Return the number of tokens taken."""
    return sum([tokens for _, tokens in window])


def with_take(window: Window, tokens: int, now: int, length: int) -> Window:
    """Add a take to a window that covers `length` microseconds."""
    if window:
        last_take, taken = window[-1]
        if last_take * SLOTS // length == now * SLOTS // length:
            return (*window[:-1], (now, taken + tokens))
    return (*window, (now, tokens))


def blocking_take(window: Window, room: int) -> int | None:
    """Return the time of the take that has to leave the window before it has at most `room` tokens, if one has to."""
    for last_take, tokens in reversed(window):
        room -= tokens
        if room < 0:
            return last_take
    return None


def encode(window: Window) -> bytes:
    """Return the stored form."""
    return b" ".join([b"%d:%d" % slot for slot in window])


def parse(value: bytes) -> Window:
    """Parse the stored form, or raise `ValueError`."""
    slots = [slot.split(b":") for slot in value.split()]
    return tuple([(int(last_take), int(tokens)) for last_take, tokens in slots])
