"""Objects that threads share have their `__dict__` from the start.

Python 3.11 creates it on demand, and crashes if a garbage collection lets another thread do so at the same time.
`tests/e2e/client/test_collection_during_release.py` provokes such a crash.
"""

from __future__ import annotations

import gc
import sys
from typing import Any

import pytest

import coord
from coord._client.background import _Task
from coord._client.network_backend import _NetworkBackend
from coord.recipes._base.views.view import LiveViewBase
from coord.recipes._blocking._base.ownership.contended import Contended
from coord.recipes.config.reports import Reporter
from coord.recipes.topic import Reader

pytestmark = pytest.mark.skipif(sys.version_info >= (3, 12), reason="only Python 3.11 has the bug")


def has_dict(instance: object) -> bool:
    referents = gc.get_referents(instance)  # first, because `vars` creates the dict
    return any(referent is vars(instance) for referent in referents)


@pytest.mark.parametrize("kind", [Contended, LiveViewBase, Reader, Reporter, _NetworkBackend, _Task])
def test_the_constructor_creates_the_dict(kind: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    results: list[bool] = []
    construct = kind.__init__

    def construct_and_check(instance: object, *args: object, **kwargs: object) -> None:
        construct(instance, *args, **kwargs)
        results.append(has_dict(instance))

    monkeypatch.setattr(kind, "__init__", construct_and_check)
    with coord.connect("memory://") as client, client.config("app/"), client.topic("news").subscribe():
        client.once("import")

    assert set(results) == {True}
