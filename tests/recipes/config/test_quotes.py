"""A writer without the model is refused if a running process would keep the quotes that it adds."""

from dataclasses import dataclass

import pytest

from coord.errors import UsageError
from tests.support.configs import running
from tests.support.waiting import until


@dataclass(frozen=True)
class Settings:
    phrase: str = ""


def test_a_writer_without_the_model_adds_no_quotes(coord_client):
    script = coord_client.config("/app/")

    with running(coord_client, Settings, author="web"):
        with pytest.raises(UsageError, match="phrase would reach web with quotes"):
            script.update({"phrase": "1.10"})
        assert not script.history()

        assert script.update({"phrase": "plum", "unknown": "1.10"}).fields == ("phrase", "unknown")


def test_a_reader_without_a_model_removes_the_quotes(coord_client):
    with coord_client.config("/app/", defaults={"phrase": ""}) as config:
        until(lambda: config.status().processes and not config.check({}), "the schema is published")

        assert config.update({"phrase": "1.10"}).new == {"phrase": "1.10"}
