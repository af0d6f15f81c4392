"""A writer without a model adds no quotes, because a reader with a model would keep them."""

from dataclasses import dataclass

import pytest

from coord.errors import UsageError


@dataclass(frozen=True)
class Settings:
    phrase: str = ""


def test_a_string_that_looks_like_a_number_needs_a_type(coord_client):
    script = coord_client.config("/app/")

    with pytest.raises(UsageError, match=r"phrase: this str would be read back .* give the field a default"):
        script.update({"phrase": "1.10"})

    assert not script.history()
    assert script.update({"phrase": "plum"}).fields == ("phrase",)


def test_a_default_gives_that_type(coord_client):
    assert coord_client.config("/app/", defaults={"phrase": ""}).update({"phrase": "1.10"}).new == {"phrase": "1.10"}

    with coord_client.config("/app/", Settings) as application:
        assert application.current.phrase == "1.10"


def test_a_string_that_is_stored_with_quotes_can_be_assigned_again(coord_client):
    coord_client.put("/app/phrase", '"1.10"')

    change = coord_client.config("/app/").update(lambda current: {**current, "workers": 8})

    assert change.fields == ("workers",)
    assert change.new == {"phrase": "1.10", "workers": 8}
