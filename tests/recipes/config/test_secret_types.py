"""Every secret type of the installed pydantic is recognized. One that is not would be shown and recorded."""

import pydantic.types
import pytest

from coord.recipes.config.model.nodes import UNTYPED
from coord.recipes.config.schemas.json_schema import declares_secrets

EXPORTED = [
    kind
    for kind in map(vars(pydantic.types).get, pydantic.types.__all__)
    if isinstance(kind, type) and hasattr(kind, "get_secret_value")
]


def is_recognized(kind):
    return declares_secrets(pydantic.create_model("Settings", field=(kind, ...)), UNTYPED)


@pytest.mark.parametrize("kind", EXPORTED)
def test_a_secret_type_and_its_subclasses_are_recognized(kind):
    if kind.__parameters__:
        kind = kind[str]

    class Token(kind):
        pass

    assert is_recognized(kind)
    assert is_recognized(list[Token])


def test_other_types_with_validators_are_no_secrets():
    assert pydantic.Secret in EXPORTED
    assert not is_recognized(pydantic.HttpUrl)
