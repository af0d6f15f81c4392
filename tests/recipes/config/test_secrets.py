"""The content of a `SecretStr` appears in no traceback, and in no `repr` of a change."""

from __future__ import annotations

import traceback

import pytest
from pydantic import BaseModel, Field, SecretStr

import coord
from coord.errors import ConfigInvalid

SECRET = "hunter2"


class Database(BaseModel):
    password: SecretStr
    host: str


class BrokenDefault(BaseModel):
    db: Database = Field(default_factory=lambda: Database.model_validate({"password": SECRET}))


@pytest.mark.parametrize(("model", "path"), [(Database, "password"), (BrokenDefault, "db/password")])
def test_a_traceback_omits_the_input(coord_client: coord.Client, model: type[BaseModel], path: str) -> None:
    """The host is missing, for which pydantic quotes all other fields."""
    coord_client.put(f"/app/{path}", SECRET)

    with pytest.raises(ConfigInvalid, match="host") as caught:
        coord_client.config("/app/", model).open()
    assert SECRET not in "".join(traceback.format_exception(caught.value))


def test_the_repr_of_a_change_omits_the_raw_values(coord_client: coord.Client) -> None:
    change = coord_client.config("/app/", Database, defaults={"host": "db"}).update({"password": SECRET})

    assert change.differences[0].after == SECRET
    assert SECRET not in repr(change)
