"""`fence` and the examples of docs/guides/database.md, with Django and SQLAlchemy on each database.

`bank.deposit()` executes the guide's code, which adds 10 to a balance; see `banks`. The database "mysql" is MariaDB
unless MySQL comes first on PATH. tests/integrations/test_sqlalchemy.py covers the kinds of guards.
"""

import hashlib
import threading
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest
from django.core.handlers.base import BaseHandler
from django.core.management import call_command
from django.test import override_settings
from sqlalchemy import NullPool, create_engine, event, make_url
from sqlalchemy.ext.asyncio import AsyncSession

import coord
from coord.errors import LockLost, ShardLost, UsageError
from coord.integrations.django import fence as django_fence
from coord.integrations.sqlalchemy import fence
from coord.testing.server import FaultyServer
from tests.e2e.integrations.banks import (
    TTL,
    AsyncBank,
    Bank,
    DjangoBank,
    SQLAlchemyBank,
    atomic,
    django_databases,
    django_settings,
)
from tests.e2e.integrations.mysql import mysql, mysql_database  # noqa: F401 - fixtures
from tests.support.leases import revoke_unnoticed
from tests.support.waiting import PATIENCE, until

BANKS = {"sqlalchemy": SQLAlchemyBank, "asyncio": AsyncBank, "django": DjangoBank}

DJANGO = ["django-postgresql", "django-mysql", "django-sqlite"]
BLOCKING = [*DJANGO, "sqlalchemy-postgresql", "sqlalchemy-mysql", "sqlalchemy-sqlite"]
EXAMPLES = [*BLOCKING, "asyncio-postgresql"]


def on(*combinations: str) -> pytest.MarkDecorator:
    """Run a test with a `bank` for each combination of a framework and a database."""
    return pytest.mark.parametrize("bank", combinations, indirect=True)


@pytest.fixture
def endpoint() -> Iterator[str]:
    """A server in this process, which starts faster than the one that the other modules kill."""
    with FaultyServer() as server:
        yield server.url


@pytest.fixture
def bank(request: pytest.FixtureRequest, endpoint: str, tmp_path: Path) -> Iterator[Bank]:
    framework, database = request.param.split("-")
    if database == "postgresql":
        url = request.getfixturevalue("database").replace("postgresql:", "postgresql+psycopg:")
    elif database == "mysql":
        url = request.getfixturevalue("mysql_database")
    else:
        url = f"sqlite:///{tmp_path}/bank.db?timeout=60"

    bank = BANKS[framework](make_url(url), endpoint)
    with bank.installed():
        yield bank


@pytest.fixture
def threads(bank: Bank) -> Iterator[ThreadPoolExecutor]:
    """Four threads, which end before the bank does."""
    with ThreadPoolExecutor(4) as pool:
        yield pool


def try_to_overtake(bank: Bank, threads: ThreadPoolExecutor) -> Future[None]:
    """Start another deposit. Return when it has the lock, and has had time to read unless `fence` holds it back."""
    locked = threading.Event()
    deposit = threads.submit(bank.deposit, after_lock=lambda _: locked.set())
    assert locked.wait(PATIENCE)

    wait([deposit], timeout=0.5)
    return deposit


# --- The guide's examples


@on(*EXAMPLES)
def test_contending_threads_lose_no_update(bank: Bank, threads: ThreadPoolExecutor) -> None:
    deposits = [threads.submit(bank.deposit) for _ in range(20)]
    for deposit in deposits:
        deposit.result()

    assert bank.balance() == 200


@on(*EXAMPLES)
def test_a_holder_paused_before_its_transaction_is_rejected(
    bank: Bank, client: coord.Client, threads: ThreadPoolExecutor
) -> None:
    def pause(held: coord.Guard) -> None:
        client.lease.revoke(held.lease)
        threads.submit(bank.deposit).result()

    with pytest.raises(LockLost, match="a later owner has already written"):
        bank.deposit(after_lock=pause)

    assert bank.balance() == 10


@on(*EXAMPLES)
def test_a_holder_paused_between_read_and_write_loses_no_update(
    bank: Bank, client: coord.Client, threads: ThreadPoolExecutor
) -> None:
    """The successor waits for the paused holder, which commits and only then learns of its loss."""
    successors = []

    def pause(held: coord.Guard) -> None:
        client.lease.revoke(held.lease)
        successors.append(try_to_overtake(bank, threads))

    with pytest.raises(LockLost):
        bank.deposit(after_read=pause)
    successors[0].result()

    assert bank.balance() == 20


@on("django-postgresql", "sqlalchemy-postgresql", "asyncio-postgresql")
def test_without_fence_the_same_pause_loses_an_update(
    bank: Bank, client: coord.Client, threads: ThreadPoolExecutor
) -> None:
    """Shows that the previous test pauses at the dangerous point of each example."""

    def pause(held: coord.Guard) -> None:
        client.lease.revoke(held.lease)
        threads.submit(bank.deposit).result()

    bank.remove_fence()
    with pytest.raises(LockLost):
        bank.deposit(after_read=pause)

    assert bank.balance() == 10


@on(*DJANGO)
def test_the_next_holder_waits_for_the_commit_of_atomic_requests(bank: Bank, threads: ThreadPoolExecutor) -> None:
    def view() -> Future[None]:
        bank.deposit()
        assert bank.balance() == 0  # the lock is released, but the deposit is not committed
        return try_to_overtake(bank, threads)

    with django_databases(default=django_settings(bank.url) | {"ATOMIC_REQUESTS": True}):
        atomic_view: Any = BaseHandler().make_view_atomic(view)
        successor = atomic_view()
        successor.result()

    assert bank.balance() == 20


# --- Rows


@on(*BLOCKING)
def test_each_of_several_locks_is_fenced(bank: Bank, client: coord.Client) -> None:
    old = client.locks("accounts/5", "accounts/7", "accounts/9", ttl=TTL).acquire()
    bank.fence(old)
    bank.fence(old)  # an equal token is accepted

    revoke_unnoticed(client, old.lease)
    bank.deposit()
    with pytest.raises(LockLost, match="a later owner has already written"):
        bank.fence(old)


@on(*BLOCKING)
def test_similar_names_have_different_rows(bank: Bank, client: coord.Client) -> None:
    long_name = "é" * 256
    collated_alike = ["ann", "Ann", "änn", "ann ", "🍏", "🍎"]
    truncated_alike = [long_name[:255], long_name, long_name + "é", "ann\0"]
    encoded_alike: list[str | bytes] = [b"\xff", "\\xff", hashlib.sha256(long_name.encode()).hexdigest()]
    names = [*collated_alike, *truncated_alike, *encoded_alike]

    with ExitStack() as stack:
        guards = [stack.enter_context(client.lock(name)) for name in names]
        for held in reversed(guards):  # in a shared row, the newer token would reject the older
            bank.fence(held)

    assert len(bank.rows()) == len(names)


@on(*BLOCKING)
def test_both_frameworks_use_the_same_row(bank: Bank) -> None:
    bank.deposit()

    if bank.url.get_backend_name() == "mysql":
        assert bank.rows() == {"coord/sha256/" + hashlib.sha256(b"accounts/7").hexdigest()}
    else:
        assert bank.rows() == {"accounts/7"}


@on(*BLOCKING)
def test_two_spellings_of_a_lock_fence_each_other(bank: Bank, client: coord.Client, endpoint: str) -> None:
    with coord.connect(endpoint, namespace="accounts/") as accounts:
        old = accounts.lock("7", ttl=TTL).acquire()
        revoke_unnoticed(client, old.lease)
        bank.deposit()

        with pytest.raises(LockLost, match="a later owner has already written"):
            bank.fence(old)


# --- Shards


@contextmanager
def all_shards(endpoint: str, count: int) -> Iterator[list[coord.Guard]]:
    with coord.connect(endpoint) as client, client.partitioner("orders", count, ttl=TTL) as partitioner:
        until(lambda: len(partitioner.owned) == count, "it owns all shards")
        yield list(partitioner.owned.values())


@on(*BLOCKING)
def test_a_shard_is_rejected_once_the_number_has_changed(bank: Bank, endpoint: str) -> None:
    earlier: list[coord.Guard] = []
    for count in (1, 2, 1):
        with all_shards(endpoint, count) as shards:
            for shard in [*reversed(shards), *shards]:
                bank.fence(shard)

        for shard in earlier:
            with pytest.raises(ShardLost, match="a later owner has already written"):
                bank.fence(shard)
        earlier = shards


@on("sqlalchemy-postgresql", "sqlalchemy-mysql")
def test_shards_wait_only_for_those_of_another_number(bank: Bank, endpoint: str, threads: ThreadPoolExecutor) -> None:
    with bank.engine.connect() as paused:
        with all_shards(endpoint, 2) as (first, second):
            bank.fence(first)
            fence(paused, first)
            threads.submit(bank.fence, second).result(PATIENCE)

        with all_shards(endpoint, 3) as shards:
            successors = [threads.submit(bank.fence, shard) for shard in shards]
            assert not wait(successors, timeout=0.5).done

            paused.commit()
            for successor in successors:
                successor.result(PATIENCE)


# --- Transactions that cannot be protected


def test_an_asynchronous_session_needs_run_sync(client: coord.Client) -> None:
    session: Any = AsyncSession()
    with client.lock("stock") as held, pytest.raises(UsageError, match="run_sync"):
        fence(session, held)


@on("sqlalchemy-mysql")
@pytest.mark.parametrize("level", ["READ UNCOMMITTED", "REPEATABLE READ", "SERIALIZABLE", "AUTOCOMMIT"])
def test_sqlalchemy_refuses_other_isolation_levels_on_mysql(bank: Bank, level: str) -> None:
    bank.engine = bank.engine.execution_options(isolation_level=level)
    with pytest.raises(UsageError, match=level):
        bank.deposit()


@on("sqlalchemy-postgresql", "sqlalchemy-mysql", "sqlalchemy-sqlite")
def test_sqlalchemy_refuses_the_autocommit_of_the_driver_unless_the_program_sends_begin(bank: Bank) -> None:
    options: dict[str, Any] = {
        "postgresql": {"connect_args": {"autocommit": True}},
        "mysql": {
            "connect_args": {
                "autocommit": True,
                "init_command": "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED",
            }
        },
        "sqlite": {"connect_args": {"isolation_level": None}},
    }
    bank.engine = create_engine(bank.url, poolclass=NullPool, **options[bank.url.get_backend_name()])

    with pytest.raises(UsageError, match="driver commits each statement"):
        bank.deposit()
    assert bank.balance() == 0

    event.listen(bank.engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN"))
    bank.deposit()
    assert bank.balance() == 10


@on("django-mysql")
@pytest.mark.parametrize("level", ["read uncommitted", "repeatable read", "serializable", None])
def test_django_refuses_other_isolation_levels_on_mysql(bank: Bank, level: str | None) -> None:
    database = django_settings(bank.url) | {"OPTIONS": {"isolation_level": level}}
    with django_databases(default=database), pytest.raises(UsageError, match="READ COMMITTED"):
        bank.deposit()


@on("django-sqlite")
def test_django_needs_a_transaction_on_the_database_that_it_fences(
    bank: Bank, client: coord.Client, tmp_path: Path
) -> None:
    unrelated = django_settings(make_url(f"sqlite:///{tmp_path}/other.db"))  # Django never closes one in memory
    with django_databases(default=unrelated, bank=django_settings(bank.url)), client.lock("stock") as held:
        with pytest.raises(UsageError, match="atomic"):
            django_fence(held)
        with atomic(), pytest.raises(UsageError, match="using='bank'"):
            django_fence(held, using="bank")

        with atomic(using="bank"):
            django_fence(held, using="bank")

    assert bank.rows() == {"stock"}


# --- Django's table


@on("django-sqlite")
def test_the_migration_matches_the_model(bank: Bank) -> None:
    call_command("makemigrations", "coord_fencing", check=True, dry_run=True)


@on("django-sqlite")
def test_django_empties_the_table_between_tests(bank: Bank) -> None:
    bank.deposit()
    call_command("flush", interactive=False)  # as `TransactionTestCase` does
    assert bank.rows() == set()


@on("sqlalchemy-sqlite")
def test_django_can_take_over_the_table_from_sqlalchemy(bank: Bank) -> None:
    with (
        django_databases(default=django_settings(bank.url)),
        override_settings(INSTALLED_APPS=["coord.integrations.django.fencing"]),
    ):
        call_command("migrate", "coord_fencing", fake_initial=True)
        call_command("migrate", check_unapplied=True)
