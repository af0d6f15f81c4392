"""Results that all readers of a view share cannot be modified."""

import copy
import dataclasses
from typing import Any

import pydantic
import pytest


@dataclasses.dataclass(frozen=True)
class Limits:
    backends: list[int]


class Settings(pydantic.BaseModel):
    tags: set[str] = {"a"}
    limits: dict[str, Limits] = {"a": Limits([1])}


def test_shared_results_are_read_only(coord_client: Any) -> None:
    with (
        coord_client.register("orders", "127.0.0.1:1", metadata={"a": "b"}) as registration,
        coord_client.discover("orders") as view,
        coord_client.party("workers").join(metadata={"a": "b"}) as membership,
        coord_client.config("/app/", Settings) as config,
    ):
        shared: list[Any] = [
            registration.instance.metadata,
            view.pick().metadata,
            membership.member.metadata,
            config.current.tags,
            config.current.limits,
            config.current.limits["a"].backends,
        ]
        for container in shared:
            with pytest.raises(TypeError, match="read-only"):
                container.clear()

            # A deep copy belongs to the caller, and can be modified.
            copy.deepcopy(container).clear()

        assert config.current.model_dump() == Settings().model_dump()
