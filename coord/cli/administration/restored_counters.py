"""Finds the counters of all namespaces after a restore, and raises them."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from itertools import groupby
from operator import attrgetter
from typing import TYPE_CHECKING, Final, NamedTuple
from urllib.parse import unquote_to_bytes

import coord
from coord._client.default_client.settings import settings_of
from coord._core.keys import as_text, to_bytes
from coord.errors import CoordError, UsageError
from coord.recipes._base.keys import own_range
from coord.recipes._base.records import PARSE_ERRORS

if TYPE_CHECKING:
    from coord import Client

_COUNTERS: Final = own_range(b"counters", b"")
_MAIN_KEY: Final = re.compile(rb"(?P<namespace>.*)%b(?P<name>[\w.~%%-]+)" % _COUNTERS, re.DOTALL)
"""Names are URL-quoted, so this matches neither a pending change nor a receipt."""


class CounterName(NamedTuple):
    """Identifies a counter in the whole store."""

    namespace: bytes
    name: bytes

    def __str__(self) -> str:
        return as_text(self.namespace + self.name)


class Raised(NamedTuple):
    """A counter's value before and after `raise_counters`."""

    counter: CounterName
    before: int
    after: int


def in_namespace(client: Client, namespace: bytes) -> Client:
    """Return a new client for the same server and user. The namespace of a user's folder replaces an empty one."""
    settings = settings_of(client)
    settings["namespace"] = namespace
    return coord.connect(**settings)


def find_counters(client: Client, *, nested: bool) -> list[CounterName]:
    """Return the counters of the client's namespace and, if `nested` is true, of all namespaces inside it."""
    counters = []
    for item in client.scan(b"" if nested else _COUNTERS, keys_only=True):
        if match := _MAIN_KEY.fullmatch(item.key):
            counters.append(CounterName(client.namespace + match["namespace"], unquote_to_bytes(match["name"])))
    return counters


def resolve(
    found: Sequence[CounterName], listed: Sequence[tuple[str, int]], new: Sequence[tuple[str, tuple[str, int]]]
) -> dict[CounterName, int]:
    """Return the number that ``--counter`` (`listed`) or ``--new-counter`` (`new`) gives to each counter.

    Raises:
        UsageError: If a name in `listed` does not identify one of `found`. A mistyped name must not pass for raised.
    """
    numbers = [(CounterName(to_bytes(namespace), to_bytes(name)), number) for namespace, (name, number) in new]
    for text, number in listed:
        matches = [counter for counter in found if counter.namespace + counter.name == to_bytes(text)]
        if len(matches) != 1:
            problem = "several counters are" if matches else "no counter is"
            raise UsageError(
                f"{problem} listed as {text!r}. Run this without --counter to see the list. For a counter that is "
                "not in it, or not only once, pass --new-counter NAMESPACE NAME=NUMBER"
            )
        numbers.append((matches[0], number))
    return dict(sorted(numbers))  # of two numbers for one counter, the higher one comes last


def raise_counters(client: Client, found: Sequence[CounterName], numbers: Mapping[CounterName, int]) -> list[Raised]:
    """Raise each counter in `numbers` to at least its number. Return the values of those and of all in `found`."""
    results = []
    for namespace, counters in groupby(sorted({*found, *numbers}), attrgetter("namespace")):
        with ExitStack() as stack:
            scoped = client
            if namespace != client.namespace:
                scoped = stack.enter_context(in_namespace(client, namespace))
            if scoped.namespace != namespace:
                raise UsageError(f"this user's folder has the namespace {as_text(scoped.namespace)}; give that one")

            for name in counters:
                counter = scoped.counter(name.name)
                try:
                    before = after = counter.get()
                except PARSE_ERRORS as error:
                    key = as_text(namespace + own_range(b"counters", name.name))
                    raise CoordError(f"{key} is not a valid counter; correct or delete that key") from error

                # An addition cannot lower a counter that applications are using, and does not conflict with theirs.
                if before < numbers.get(name, before):
                    after = counter.add(numbers[name] - before)
                results.append(Raised(name, before, after))
    return results
