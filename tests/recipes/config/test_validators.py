"""Models whose validators or defaults produce objects, or leave a field out."""

from pathlib import Path
from typing import Annotated, Self

import pytest
from pydantic import BaseModel, BeforeValidator, Field, SecretStr, model_validator

from coord.errors import ConfigInvalid


class Pool(BaseModel):
    size: int = Field(default=1, strict=True)


class ReturnsPath(Pool):
    data: Annotated[Path, BeforeValidator(lambda text: Path("/srv", text))]


class ReturnsSecret(Pool):
    token: Annotated[SecretStr, BeforeValidator(lambda text: SecretStr(text.strip()))]


class ValidatesDefault(Pool, validate_default=True):
    data: Path = Path("data")


class Login(BaseModel):
    user: str


class Constructed(Pool):
    login: Login = Field(default_factory=Login.model_construct)


class DropsField(Pool):
    login: Login
    legacy: str = ""

    @model_validator(mode="after")
    def drop(self) -> Self:
        del self.legacy
        return self


@pytest.mark.parametrize(
    ("model", "document"),
    [
        (ReturnsPath, {"data": "files"}),
        (ReturnsSecret, {"token": "abc "}),
        (ValidatesDefault, {}),
        (Constructed, {"login": {"user": "ann"}}),
        (DropsField, {"login": {"user": "ann"}}),
    ],
)
def test_the_model_agrees_with_pydantic_and_stays_strict(coord_client, model, document):
    changes = {**document, "size": 8}

    with coord_client.config("/app/", model, defaults=document) as config:
        config.update(changes)
        assert vars(config.current) == vars(model.model_validate(changes))

        with pytest.raises(ConfigInvalid, match="size"):
            config.update_stored({"size": "true"})


def test_an_ordinary_model_is_validated_once(coord_client):
    seen: list[object] = []

    def record(value: object) -> object:
        seen.append(value)
        return value

    class Counted(BaseModel):
        size: Annotated[int, BeforeValidator(record)]

    coord_client.put("/app/size", "8")
    coord_client.config("/app/", Counted).open().close()

    coord_client.put("/app/size", "[]")
    with pytest.raises(ConfigInvalid):
        coord_client.config("/app/", Counted).open()

    assert seen == [8, []]


def test_a_stored_field_of_a_default_entry_does_not_block_other_updates(coord_client):
    class Pools(BaseModel):
        pools: dict[str, Pool] = {"main": Pool()}
        token: SecretStr = SecretStr("")

    coord_client.put("/app/pools/main/size", "8")

    change = coord_client.config("/app/", Pools).update({"token": "abc"})

    assert change.new == Pools(pools={"main": Pool(size=8)}, token=SecretStr("abc"))
