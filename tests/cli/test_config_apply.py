"""``coord config apply`` with values that the store cannot represent: empty ones, and infinity.

`apply(text)` applies a YAML document to /app/, and `running` is a process that reads `Settings` from there.
"""

import math
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Annotated

import pytest
from pydantic import BaseModel, BeforeValidator, PlainValidator, SecretStr

import coord
from tests.support.cli import CliResult, run_cli
from tests.support.waiting import until

type Apply = Callable[..., CliResult]


class Settings(BaseModel):
    admin_token: SecretStr = SecretStr("")
    users: dict[str, str] = {}
    stripped: Annotated[str, BeforeValidator(str.strip)] = ""
    optional: str | None = "x"
    custom: Annotated[str | None, PlainValidator(lambda value: value)] = "x"
    limits: list[float] = []


@pytest.fixture
def apply(coord_client: coord.Client, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Apply:
    def run(text: str, *options: str) -> CliResult:
        file = tmp_path / "app.yaml"
        file.write_text(text)
        return run_cli(
            capsys, "--endpoints", coord_client.endpoints[0], "config", "apply", "/app/", str(file), *options
        )

    return run


@pytest.fixture
def running(coord_client: coord.Client) -> Iterator[coord.Config[Settings]]:
    with coord_client.config("/app/", Settings) as config:
        until(lambda: config.status().processes and not config.check({}), "the schema is published")
        yield config


def test_an_empty_value_is_refused_if_it_would_be_read_as_text(apply: Apply, running: coord.Config[Settings]) -> None:
    result = apply("{admin_token: , users: {ann: }, stripped: }")

    assert result.code == 1
    for path in ("admin_token", "users/ann", "stripped"):
        assert f"{path} has no value" in result.err
    assert not running.stored().texts

    # Once it is stored, it is no longer a change.
    assert apply("admin_token:", "--force").code == 0
    assert apply("admin_token:").code == 0


@pytest.mark.usefixtures("running")
def test_optional_fields_and_the_word_null_are_accepted(apply: Apply) -> None:
    result = apply('{optional: , custom: , admin_token: "null"}')

    assert result.code == 0
    assert "no value" not in result.err


def test_an_empty_value_that_no_process_declares_gives_a_warning(apply: Apply) -> None:
    result = apply("admin_token:")

    assert result.code == 0
    assert "no value for admin_token" in result.err


def test_the_error_for_infinity_says_what_to_write(apply: Apply, running: coord.Config[Settings]) -> None:
    assert 'write "-inf"' in apply("limits: [-.inf]").err

    assert apply('limits: ["-inf"]').code == 0
    until(lambda: running.current.limits == [-math.inf], "the value is applied")
