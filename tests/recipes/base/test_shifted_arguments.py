"""A name template above another decorator that supplies an argument, so that the others may shift."""

import functools
import itertools
from collections.abc import Callable
from typing import Any

import pytest

import coord


def with_session_first(function: Callable[..., Any]) -> Callable[..., Any]:
    return functools.wraps(function)(lambda *args, **kwargs: function("session", *args, **kwargs))


def with_session_keyword(function: Callable[..., Any]) -> Callable[..., Any]:
    return functools.wraps(function)(lambda *args, **kwargs: function(*args, session="session", **kwargs))


def ann_is_locked() -> bool:
    return coord.lock("accounts/ann").locked()


@pytest.mark.parametrize("recipe", ["lock", "once", "unique"])
def test_an_argument_that_may_have_shifted_must_be_a_keyword(coord_client: coord.Client, recipe: str) -> None:
    per_account: Callable[[object], Callable[..., None]] = getattr(coord_client, recipe)("accounts/{account}")
    charged = []

    @per_account
    @with_session_first
    def charge(session: str, account: str, amount: int) -> None:
        charged.append(account)

    with pytest.raises(coord.UsageError, match="pass 'account' by keyword"):
        charge("ann", 50)

    charge(account="ann", amount=50)
    charge(account="bob", amount=50)
    assert charged == ["ann", "bob"]


@pytest.mark.parametrize(
    ("function", "arguments"),
    [
        pytest.param(lambda account, amount, session: ann_is_locked(), ("ann", 50), id="the field is first"),
        pytest.param(lambda self, account, session: ann_is_locked(), (None, "ann"), id="it is first after self"),
        pytest.param(lambda amount, account, *, session: ann_is_locked(), (50, "ann"), id="keyword-only session"),
    ],
)
def test_other_calls_lock_the_account(
    coord_client: coord.Client, function: Callable[..., bool], arguments: tuple[object, ...]
) -> None:
    debit = coord_client.lock("accounts/{account}")(with_session_keyword(function))
    assert debit(*arguments)


SIGNATURES = [
    lambda session, account, amount: account,
    lambda session, account, amount=1: account,
    lambda session, account="main", amount=1: account,
    lambda session, amount=1, account="main": account,
    lambda session, account, *amounts: account,
    lambda session, amount=1, *, account="main": account,
]


@pytest.mark.parametrize("signature", SIGNATURES)
@pytest.mark.parametrize("inserts", [False, True])
def test_no_call_locks_another_account_than_its_function_gets(coord_client, signature, inserts):
    @functools.wraps(signature)
    def is_protected(*args, **kwargs):
        account = signature(*["session"] * inserts, *args, **kwargs)
        return coord.lock(f"accounts/{account}").locked()

    charge = coord_client.lock("accounts/{account}")(is_protected)
    outcomes = set()
    for count, keywords in itertools.product(
        range(5), [{}, {"account": "ann"}, {"amount": 5}, {"account": "ann", "amount": 5}]
    ):
        try:
            outcomes.add(charge(*"abcd"[:count], **keywords))
        except coord.UsageError, TypeError:
            continue
    assert outcomes == {True}
