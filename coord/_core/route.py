"""What one request asks of the instance that gets it: the arguments of `pick`, and of an adapter's `route`."""

from __future__ import annotations

import math
import random
from collections.abc import Mapping
from typing import Final, NamedTuple
from zlib import crc32
lazy from hashlib import blake2b

from coord._core.validation import check_number
from coord.errors import UsageError

type Tags = Mapping[str, str | Mapping[str, float]]
"""The metadata that an instance must have. One entry may divide the requests among values: ``{"1": 90, "2": 10}``."""

OWNER_WAIT_SECONDS: Final = 15.0
"""How long a request waits for a shard's owner by default. A handover or a crash can take ten seconds."""


class Choice(NamedTuple):
    """Acceptable values of the metadata, and the positive share of the requests that they get."""

    values: tuple[str, ...]
    share: float


class Route(NamedTuple):
    """The checked arguments of one pick. It has only hashes of keys, which can be secrets such as a session's ID.

    Attributes:
        key: The hash of the routing key.
        shard: The hash of the key whose owner is wanted.
        names: The names of the metadata that must match, sorted.
        choices: The acceptable values for `names`.
    """

    key: bytes | None = None
    shard: int | None = None
    names: tuple[str, ...] = ()
    choices: tuple[Choice, ...] = (Choice((), 1.0),)

    @property
    def default_wait(self) -> float:
        """The seconds to wait for an instance. Only a shard is regularly without one, while it moves."""
        return 0.0 if self.shard is None else OWNER_WAIT_SECONDS

    def ranked_values(self, rng: random.Random) -> list[tuple[str, ...]]:
        """Return the acceptable values, best first.

        With a key, this is weighted rendezvous hashing: if one share grows, keys move only to that value.
        """
        if len(self.choices) == 1:
            return [self.choices[0].values]

        def rank(choice: Choice) -> float:
            if self.key is None:
                return rng.expovariate(choice.share)
            digest = blake2b(key_bytes("\0".join(choice.values)), key=self.key, digest_size=6).digest()
            return -math.log((int.from_bytes(digest) + 0.5) / 2**48) / choice.share

        return [choice.values for choice in sorted(self.choices, key=rank)]


ANY: Final = Route()


def make_route(key: str | bytes | int | None, tags: Tags | None, shard: str | bytes | int | None) -> Route:
    """Check the arguments of a pick.

    Raises:
        UsageError: If one is invalid.
    """
    if shard is not None:
        if key is not None or tags:
            raise UsageError("a shard has one owner, so shard= cannot be combined with a key or with tags=")
        return Route(shard=shard_hash(shard))

    hashed = None if key is None else blake2b(key_bytes(key), digest_size=16).digest()
    if tags is None:
        return ANY if hashed is None else Route(hashed)
    if not isinstance(tags, Mapping) or not all(isinstance(name, str) for name in tags):
        raise UsageError(f"tags must be a mapping with str keys, got {tags!r}")

    names = tuple(sorted(tags))
    choices = ANY.choices
    for name in names:
        shares = _shares(name, tags[name])
        if len(shares) > 1 and len(choices) > 1:
            raise UsageError("only one entry of tags can divide the requests")
        choices = tuple(
            Choice((*choice.values, value), share if len(shares) > 1 else choice.share)
            for choice in choices
            for value, share in shares.items()
        )
    return Route(hashed, names=names, choices=choices)


def key_bytes(key: object) -> bytes:
    """Return the text of a request's key. The number 7 is the same key as the "7" in a path."""
    if isinstance(key, str):
        return key.encode("utf-8", "surrogatepass")
    if isinstance(key, bytes):
        return key
    if isinstance(key, int) and not isinstance(key, bool):
        return b"%d" % key
    raise UsageError(f"a key must be a str, bytes or an int, got {type(key).__name__}")


def shard_hash(key: object) -> int:
    """Return the number whose remainder is a key's shard. It must never change, because all processes have to agree."""
    return crc32(key_bytes(key))


def _shares(name: str, wanted: object) -> Mapping[str, float]:
    """Return the values that one entry of `tags` accepts, each with its positive share."""
    if isinstance(wanted, str):
        return {wanted: 1.0}
    if not isinstance(wanted, Mapping) or not all(isinstance(value, str) for value in wanted):
        raise UsageError(f"tags[{name!r}] must be a str, or shares such as {{'1': 90, '2': 10}}, got {wanted!r}")

    shares = {value: float(share) for value, share in wanted.items() if check_number(share, "a share", minimum=0)}
    if not shares:
        raise UsageError(f"tags[{name!r}] needs a share above 0")
    return shares
