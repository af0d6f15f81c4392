"""Tells a writer which fields the history must omit. Users who may not read a configuration often may read its history.

A field is secret if the writer's own model says so, or a published one. Prefixes can overlap, so that includes the
models of the configurations above and below this one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cache
from typing import Any

from coord._core.model import KeyValue, TxnResult
from coord.errors import PermissionDenied
from coord.ops import Get, Op, Txn
from coord.recipes._base.keys import all_of
from coord.recipes._base.records import encode_json
from coord.recipes._base.retry import Retrier
from coord.recipes.config.keys import KeyRanges, schema_key, schemas_of
from coord.recipes.config.schemas.index import SchemaIndex


class SecretFields:
    """The declared secrets of a configuration, as of the last call of `read_with`.

    Args:
        keys: Where the configuration is stored.
        own_schema: Returns the JSON Schema of the writer's model, or None if that has no secrets.
    """

    def __init__(self, keys: KeyRanges, own_schema: Callable[[], Any] = lambda: None) -> None:
        self._keys = keys
        self._own_schema = own_schema
        self._published: list[KeyValue] | None = None
        self._index = SchemaIndex()
        self._is_secret: Callable[[str], bool] | None = None

    async def read_with(self, retrier: Retrier, operations: tuple[Op, ...]) -> TxnResult:
        """Send these reads, and in the same request those of the schemas, as far as the user may read them.

        Raises:
            CallTimeout, RequestRefused, ClusterReset, ClosedError: If the request fails.
        """
        prefix = self._keys.prefix
        own = Get(*all_of(schemas_of(prefix)))
        own_and_below = Get(*all_of(schemas_of(prefix).removesuffix(b"/")))
        above = [Get(*all_of(schemas_of(prefix[:end]))) for end in range(2, len(prefix)) if prefix[end - 1] == ord("/")]

        for reads in ([own_and_below, *above], [own]):
            with suppress(PermissionDenied):
                response = await retrier.txn(Txn(then=(*operations, *reads)))
                ranges = (response.range(len(operations) + number) for number in range(len(reads)))
                self._learn([item for found in ranges for item in found.items if b'"writeOnly"' in item.value])
                return response

        self._learn([])
        return await retrier.txn(Txn(then=operations))

    def among(self, paths: Iterable[str]) -> set[str]:
        """Return the paths whose values are or contain a declared secret."""
        return set() if self._is_secret is None else set(filter(self._is_secret, paths))

    def is_optional(self, path: str) -> bool:
        """Return whether the section at a path exists only while one of its fields is stored."""
        return self._index.is_optional(self._keys.field_key(path))

    def _learn(self, published: list[KeyValue]) -> None:
        if published == self._published:
            return

        schemas = list(published)
        if own := self._own_schema():
            schemas.append(KeyValue(schema_key(self._keys.prefix, "own"), encode_json(own)))
        index = SchemaIndex(limit=None)
        for item in schemas:
            index.add(item)

        def is_secret(path: str) -> bool:
            key = self._keys.field_key(path)
            return index.knows(key) and index.is_secret(key)

        self._is_secret = cache(is_secret) if schemas else None
        self._index = index
        self._published = published
