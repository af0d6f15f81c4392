"""A secret appears in no traceback, and in no `repr` of a change or of the history."""

import traceback
from pathlib import Path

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
    assert SECRET not in repr(change.differences)


def test_the_repr_of_the_history_omits_the_raw_values(coord_client: coord.Client) -> None:
    config = coord_client.config("/app/", Database)
    config.update({"host": SECRET, "password": "plum"})

    history = config.history()

    assert history[0].texts == {"host": SECRET}
    assert SECRET not in repr(history)


@pytest.mark.parametrize(
    ("line", "hint"),
    [
        (f"password: @{SECRET}", "'@' that cannot start any token (line 2, column 11)"),
        (f"password: *{SECRET}", "undefined alias ... (line 2, column 11)"),
        (f"password: !x'{SECRET}", "the tag ... (line 2, column 11)"),
        (f'password: "{SECRET}', "a quoted scalar (line 2, column 11)"),
        (f"\tpassword: {SECRET}", r"'\t'"),
        (f"password {SECRET}\nport: 1", "expected ':'"),
        (f"password: [{SECRET}", "expected ',' or ']', but got '<stream end>'"),
        (f"password: !!bool {SECRET}", "invalid value"),
        (f"password: !!int |\n  '{SECRET}\"", "invalid literal for int()"),
    ],
)
def test_a_yaml_error_has_a_hint_but_no_text(coord_client: coord.Client, tmp_path: Path, line: str, hint: str) -> None:
    file = tmp_path / "app.yaml"
    file.write_text(f"host: db\n{line}\n")

    with pytest.raises(ConfigInvalid, match=r"app\.yaml") as caught:
        coord_client.config("/app/", file=file).open()

    assert hint in str(caught.value)
    assert SECRET not in "".join(traceback.format_exception(caught.value))
