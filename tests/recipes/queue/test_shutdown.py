"""A shutdown is not a failed attempt, and a membership test consumes nothing."""

import asyncio
import importlib
import pkgutil
from typing import Any

import pytest

import coord
from coord.recipes._blocking.queue.queue import Queue
from tests.support.direct_backend import Place


@pytest.mark.parametrize(
    "shutdown",
    [
        SystemExit(),
        KeyboardInterrupt(),
        asyncio.CancelledError(),
        BaseExceptionGroup("", [BaseExceptionGroup("", [KeyboardInterrupt()])]),
    ],
)
def test_a_shutdown_does_not_count_as_a_try(shutdown: BaseException) -> None:
    mail = Queue(Place().client(), "mail", tries=1)
    mail.put("first")
    mail.put("second")
    with pytest.raises(type(shutdown)), mail.take():
        raise shutdown
    job = mail.take()
    assert (job.text, job.tries) == ("first", 1)
    with pytest.raises(BaseExceptionGroup), job:
        raise BaseExceptionGroup("", [KeyError(), shutdown])
    assert [each.value for each in mail.dead()] == [b"first"]


def test_an_interrupted_take_does_not_count_as_a_try(monkeypatch: pytest.MonkeyPatch) -> None:
    client = Place().client()
    mail = Queue(client, "mail", tries=1)
    mail.put("first")
    claim = client.claim

    async def interrupted(*args: Any, **kwargs: Any) -> None:
        await claim(*args, **kwargs)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(client, "claim", interrupted)
        with pytest.raises(KeyboardInterrupt):
            mail.take()
    with mail.take(timeout=0) as job:
        assert (job.text, job.tries) == ("first", 1)


def test_no_iterable_falls_back_to_iteration_for_in() -> None:
    names = [
        module.name
        for package in ("coord.recipes._blocking", "coord._client._blocking")
        for module in pkgutil.iter_modules(importlib.import_module(package).__path__, f"{package}.")
    ]
    iterables = {
        each
        for name in names
        for each in vars(importlib.import_module(name)).values()
        if isinstance(each, type) and each.__module__ == name and hasattr(each, "__iter__")
    }
    assert coord.Queue in iterables
    assert [each for each in iterables if not hasattr(each, "__contains__")] == []
