"""``rollback`` and ``apply --prune`` judge the state that they would store, however its keys overlap."""

import json

import pytest
from pydantic import BaseModel

from tests.support.cli import run_cli
from tests.support.configs import running


class Db(BaseModel):
    host: str
    password: str


class Settings(BaseModel):
    db: Db


BEFORE = {"db": '{"host":"a"}', "db/password": "plum"}


@pytest.mark.parametrize("verb", ["rollback", "apply"])
@pytest.mark.parametrize(
    ("before", "after", "is_valid"),
    [
        pytest.param(BEFORE, BEFORE | {"db": '{"host":"b"}'}, True, id="the object changes"),
        pytest.param(BEFORE | {"db/host": "b"}, BEFORE, True, id="a key no longer overrides the object"),
        pytest.param(BEFORE, {"db": '{"host":"b"}'}, False, id="a required key is deleted"),
    ],
)
def test_keys_below_a_stored_object(coord_client, capsys, tmp_path, verb, before, after, is_valid):
    tool = coord_client.config("/app/")
    revision = tool.update_stored(after).revision
    tool.update_stored(before)
    file = tmp_path / "app.json"
    file.write_text(json.dumps(after))
    arguments = [str(revision)] if verb == "rollback" else [str(file), "--prune"]

    with running(coord_client, Settings):
        result = run_cli(capsys, "--endpoints", coord_client.endpoints[0], "config", verb, "/app/", *arguments)

    assert ("would be deleted, but is required" not in result.err) == is_valid
    assert tool.stored().texts == (after if is_valid else before)


def test_a_value_is_checked_between_two_runs_of_a_job(coord_client, capsys, tmp_path):
    file = tmp_path / "app.toml"
    file.write_text("debug = false")
    coord_client.config("/app/", defaults={"workers": 4}, file=file).open().close()
    command = ("--endpoints", coord_client.endpoints[0], "config", "set", "/app/")

    for assignment in ("workers=eight", "debug=flase", "verbose=False"):
        assert "--force overrides this check" in run_cli(capsys, *command, assignment).err
    assert not coord_client.config("/app/").stored().texts

    assert run_cli(capsys, *command, "workers=8", "debug=False", "verbose=false").code == 0
