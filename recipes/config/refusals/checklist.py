"""The checks that a change must pass, in their order. Each raises `ConfigInvalid` or `UsageError`.

They apply to writes only. A reader refuses nothing but values that its model rejects.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from coord.recipes.config.edits import apply_texts
from coord.recipes.config.keys import Texts
from coord.recipes.config.reading.sources import Layers
from coord.recipes.config.refusals.copied_secrets import (
    check_copied_secrets,
    check_masked_secrets,
    check_unseen_secrets,
)
from coord.recipes.config.refusals.copied_settings import check_copied_settings
from coord.recipes.config.refusals.neighbors import check_neighbors
from coord.recipes.config.refusals.raw_values import check_spellings, check_texts, has_aliases
from coord.recipes.config.refusals.sections import check_requirements, check_sections
from coord.recipes.config.schemas.published import Published

type Seen = tuple[Texts, Any]
"""An instance from which the caller may have taken its values, after the raw values from which it was built."""


def check_write(
    layers: Layers, before: Texts, after: Texts, requested: Mapping[str, Any] | None, seen: Sequence[Seen]
) -> None:
    """Check a change with the writer's own model.

    Args:
        layers: That model, and its other sources.
        before: The raw values before the change.
        after: Those after it.
        requested: What `update` assigns, by path. None for `update_stored` and `rollback`, which give raw values.
        seen: The instances that the caller of `update` has seen.
    """
    if requested is not None:
        for texts, instance in seen:
            check_copied_secrets(layers, texts, instance, requested)
            check_copied_settings(layers, texts, instance, requested)
        if not seen:
            check_unseen_secrets(layers, before, requested)
        check_masked_secrets(layers, before, after)
        check_neighbors(layers, before, requested)

    layers.check(before, after, requested or {})
    check_sections(layers, before, after)


def check_published(changes: Mapping[str, str | None], stored: Texts, published: Published) -> list[str]:
    """Check a change with the published schemas, as `Config.check` and the commands do. Return warnings."""
    check_requirements(stored, apply_texts(stored, changes), published)
    if has_aliases(published):
        check_spellings(changes, stored, published)
    return check_texts({path: text for path, text in changes.items() if text is not None}, published)
