# pyright: strict
"""A configuration without a model, as in the README, has no unknown types."""

from typing import Any, assert_type

import coord


def apply(change: coord.ConfigChange) -> None:
    print(change.new["level"])


def subscribe() -> None:
    coord.config("/app/").update({"level": "debug"})
    coord.config("/app/", on_change=apply, on_error=lambda error: print(error.revision)).open()
    assert_type(coord.config("/app/").current, dict[str, Any])
    coord.config("/app/", model=dict).close()
    assert_type(coord.config("/app/", defaults_on_timeout=True).open().stale, bool)
