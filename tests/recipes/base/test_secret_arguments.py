"""Messages about a function name it, but omit the arguments of a `partial`, which can be secrets."""

import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any

import pytest

import coord
from tests.support.both_apis import APIS, Api
from tests.support.waiting import until

SECRET = "correct horse"


def raises(*_: object, token: str) -> float:
    raise OSError("the pager is unreachable")


def returns_a_failed_future(*_: object, token: str) -> Future[None]:
    future: Future[None] = Future()
    future.set_exception(OSError("the pager is unreachable"))
    return future


def returns_a_generator(*_: object, token: str) -> Iterator[str]:
    return (letter for letter in token)


def is_a_generator(*_: object, token: str) -> Iterator[str]:
    yield token


def takes_no_guard(*, token: str) -> None: ...


def takes_no_token(item: str) -> None: ...


@pytest.mark.parametrize("api", APIS, indirect=True)
@pytest.mark.parametrize("callback", [raises, returns_a_failed_future, returns_a_generator])
def test_a_callback_that_fails(api: Api, callback: Callable[..., object], caplog: pytest.LogCaptureFixture) -> None:
    with api.connect("memory://") as client:
        held = api.run(client.lock("stock", on_lost=partial(callback, token=SECRET)).acquire())
        api.run(client.lease.revoke(held.lease))

        def is_logged() -> bool:
            api.run(client.get("key"))  # lets the event loop run the callback
            return "the callback" in caplog.text

        until(is_logged, "the failure is logged")
        with suppress(coord.LockLost):
            api.run(held.release())

    assert f"the callback {callback.__name__}() failed" in caplog.text
    assert SECRET not in caplog.text


def test_a_backoff_strategy_that_fails(coord_client: coord.Client, caplog: pytest.LogCaptureFixture) -> None:
    queue = coord_client.queue("mail", backoff=partial(raises, token=SECRET))
    queue.put("hello")
    with pytest.raises(ValueError, match="no address"), queue.take():
        raise ValueError("no address")

    assert "the backoff strategy raises() failed" in caplog.text
    assert SECRET not in caplog.text


@pytest.mark.parametrize(
    ("use", "function"),
    [
        (lambda client, function: client.lock("stock", on_lost=function), is_a_generator),
        (lambda client, function: client.lock("stock", on_lost=function), takes_no_guard),
        (lambda client, function: client.lock("stock-{missing}")(function), raises),
        (lambda client, function: client.lock("stock-{item}")(function), takes_no_token),
    ],
)
def test_a_function_that_is_refused(coord_client: coord.Client, use: Any, function: Callable[..., object]) -> None:
    with pytest.raises(coord.UsageError, match=rf"{function.__name__}\(\)") as caught:
        use(coord_client, partial(function, token=SECRET))

    assert SECRET not in "".join(traceback.format_exception(caught.value))
