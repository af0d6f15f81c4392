"""The configuration of a command that passes its values on to another program."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property

from coord import Client, Config
from coord.recipes.config.model.nodes import UNTYPED
from coord.recipes.config.reading.sources import BuiltConfig, Layers


class RawConfig(Config[Mapping[str, str]]):
    """A configuration whose `current` has the raw values by path. Without a model, every set of keys is valid."""

    def __init__(self, client: Client, prefix: str) -> None:
        super().__init__(client, prefix, report=False)  # a report would confirm a change before the program has it

    @cached_property
    def _layers(self) -> Layers:
        return _RawLayers(dict, UNTYPED, (), lambda _: None)


class _RawLayers(Layers):
    def build(self, texts: Mapping[str, str]) -> BuiltConfig:
        return BuiltConfig(dict(sorted(texts.items())), {})  # a rendered file must not depend on the order of writes
