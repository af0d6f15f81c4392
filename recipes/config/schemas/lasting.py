"""Stores a schema without a lease, for commands that run while no process does.

``last`` has the whole schema of the process that started last, and values are checked against it. ``secrets-<digest>``
has only the secret fields, so that the schema of another release or program cannot take their mark away. Keeping the
whole schema of each release would instead declare the former name of a password as plain.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from coord._backend.backend import Backend
from coord._core import fork
from coord.errors import RequestError
from coord.ops import Get
from coord.recipes._base.deadline import NEVER
from coord.recipes._base.records import encode_json
from coord.recipes._base.retry import Retrier, retry_forever
from coord.recipes.config.keys import schema_key
from coord.recipes.config.model.nodes import UNTYPED
from coord.recipes.config.reading.sources import Layers
from coord.recipes.config.schemas.index import LASTING_SECRETS, only_secrets
from coord.recipes.config.schemas.json_schema import JsonSchema
from coord.recipes.config.schemas.published import parse_schema, schema_detail, schema_digest

LAST: Final = "last"


async def store_lasting_schemas(backend: Backend, prefix: bytes, schema: JsonSchema) -> None:
    """Write the keys that are missing or differ. Wait for as long as the server is unreachable.

    Raises:
        RequestRefused: If the server refuses a request.
    """

    async def store() -> None:
        retrier = Retrier(backend, NEVER)
        await _store_secret_fields(retrier, prefix, schema)
        await _store(retrier, schema_key(prefix, LAST), schema)

    await retry_forever(backend, "publishing the schema", store)


async def store_before_use(retrier: Retrier, prefix: bytes, layers: Layers, describe: Callable[[], JsonSchema]) -> None:
    """Store the schemas before `open` returns, because a short job ends before its background tasks have done so.

    A failure is left to those tasks. Reading a configuration needs no other permission, and no successful write.
    """
    with fork.blocked():  # this may import pydantic
        if layers.schema is UNTYPED and not layers.hints:
            return
        schema = describe()

    with suppress(RequestError):
        await _store_secret_fields(retrier, prefix, schema)
        await _store(retrier, schema_key(prefix, LAST), schema)


async def store_before_write(retrier: Retrier, prefix: bytes, schema: JsonSchema) -> None:
    """Mark the secrets of a writer that has not opened the configuration, before anything can show their values.

    Its whole schema is stored only if there is none yet, because a script may have a part of the application's model.
    Without one, the plain fields would be hidden too. As in `store_before_use`, a failure does not stop the caller.
    """
    with suppress(RequestError):
        await _store_secret_fields(retrier, prefix, schema)
        if not schema_detail(await read_last_schema(retrier, prefix)):
            await _store(retrier, schema_key(prefix, LAST), schema)


async def read_last_schema(retrier: Retrier, prefix: bytes) -> Any:
    """Read the schema of the process that started last, even if it has ended. Return None if there is none."""
    item = (await retrier.read(Get(schema_key(prefix, LAST)))).first
    return None if item is None else parse_schema(item)


async def _store_secret_fields(retrier: Retrier, prefix: bytes, schema: JsonSchema) -> None:
    if secret_fields := only_secrets(schema):
        name = LASTING_SECRETS + schema_digest(encode_json(secret_fields))
        await _store(retrier, schema_key(prefix, name), secret_fields)


async def _store(retrier: Retrier, key: bytes, schema: JsonSchema) -> None:
    stored = (await retrier.read(Get(key))).first
    if stored is None or _replaces(schema, parse_schema(stored)):
        await retrier.swap(key, stored, encode_json(schema))  # if it fails, a later process has written it


def _replaces(schema: JsonSchema, stored: Any) -> bool:
    """Return whether a schema is to be written. That of a script without the model would only erase the types."""
    return schema != stored and (schema_detail(schema) or 0) >= (schema_detail(stored) or 0)
