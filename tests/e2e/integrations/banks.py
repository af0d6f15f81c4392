"""The application that docs/guides/database.md assumes, once for each of its examples.

A bank has one account, number 7, which starts at 0. `Bank.deposit` executes the guide's own code, which adds 10.
"""

import ast
import asyncio
import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pymysql
from django.apps import apps
from django.conf import settings
from django.core.management import call_command
from django.db import connections, models, transaction
from django.test import override_settings
from sqlalchemy import URL, NullPool, create_engine, select
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

import coord
from coord.integrations.django import fence as django_fence
from coord.integrations.sqlalchemy import fence, fences
from tests.support.documents import example

# So long that no renewal tells a holder about a revoked lease. Only the database can then reject it.
TTL = 600

atomic: Any = transaction.atomic  # pyright infers that it can only decorate

if not settings.configured:
    settings.configure()
apps.populate([])
pymysql.install_as_MySQLdb()


class Base(DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "account"

    id: Mapped[int] = mapped_column(primary_key=True)
    balance: Mapped[int]


class DjangoAccount(models.Model):
    id = models.IntegerField(primary_key=True)
    balance = models.IntegerField()

    class Meta:
        app_label = "bank"
        db_table = "account"


class Bank(ABC):
    """A database with an account, and the coord server at `endpoint`."""

    fence_call: str  # identifies the guide's example

    def __init__(self, url: URL, endpoint: str) -> None:
        self.url = url
        self.endpoint = endpoint
        self.source = example("guides/database.md", self.fence_call)

        options = {"isolation_level": "READ COMMITTED"} if url.get_backend_name() == "mysql" else {}
        self.engine = create_engine(url, poolclass=NullPool, **options)
        Base.metadata.create_all(self.engine)
        with Session(self.engine) as session, session.begin():
            session.add(Account(id=7, balance=0))

    def balance(self) -> int:
        with self.engine.connect() as connection:
            return connection.execute(select(Account.balance)).scalar_one()

    def rows(self) -> set[str]:
        with self.engine.connect() as connection:
            return set(connection.scalars(select(fences.c.name)))

    def remove_fence(self) -> None:
        """Delete the call of `fence` from the example."""
        self.source = self.source.replace(self.fence_call, "")

    def deposit(
        self,
        *,
        after_lock: Callable[[coord.Guard], object] = lambda _: None,
        after_read: Callable[[coord.Guard], object] = lambda _: None,
    ) -> None:
        """Execute the example with a client of its own, and call the two functions at those points of it."""
        source = _insert_after(self.source, "as held", "after_lock(held)")
        source = _insert_after(source, "account = ", "after_read(held)")
        code = compile(source, "database.md", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)

        def run(**names: object) -> Any:
            return eval(code, {"after_lock": after_lock, "after_read": after_read, **names})

        self._execute(run)

    @abstractmethod
    def _execute(self, run: Callable[..., Any]) -> None:
        """Call `run` with the names that the example uses without defining them."""

    @abstractmethod
    @contextmanager
    def installed(self) -> Iterator[None]:
        """Set up the framework, and let it create the table of tokens."""

    @abstractmethod
    def fence(self, held: coord.Guard) -> None:
        """Commit a transaction that only calls `fence`."""


def _insert_after(source: str, text: str, statement: str) -> str:
    """Add a statement to the example's block, after the line that contains `text`."""
    source, count = re.subn(rf"{text}.*\n", rf"\g<0>    {statement}\n", source)
    assert count == 1
    return source


def _patient_lock(client: coord.Client | coord.aio.Client, name: str, timeout: float) -> object:
    """Stand in for `coord.lock`, with durations that a busy machine does not exceed."""
    return client.lock(name, ttl=TTL, timeout=10 * timeout)


class SQLAlchemyBank(Bank):
    """Its sessions load the account before the lock, as a check of permissions would."""

    fence_call = "fence(session, held)"

    def _execute(self, run: Callable[..., Any]) -> None:
        with coord.connect(self.endpoint) as client, Session(self.engine) as session:
            module = SimpleNamespace(lock=partial(_patient_lock, client))
            run(coord=module, session=session, Account=Account, loaded_early=session.get(Account, 7))

    @contextmanager
    def installed(self) -> Iterator[None]:
        fences.create(self.engine)
        yield

    def fence(self, held: coord.Guard) -> None:
        with self.engine.begin() as connection:
            fence(connection, held)


class AsyncBank(SQLAlchemyBank):
    fence_call = "await session.run_sync(fence, held)"

    def _execute(self, run: Callable[..., Any]) -> None:
        async def main() -> None:
            engine = create_async_engine(self.url, poolclass=NullPool)
            async with coord.aio.connect(self.endpoint) as client, AsyncSession(engine) as session:
                module = SimpleNamespace(aio=SimpleNamespace(lock=partial(_patient_lock, client)))
                await run(coord=module, session=session, Account=Account, loaded_early=await session.get(Account, 7))

        asyncio.run(main())


class DjangoBank(Bank):
    fence_call = "fence(held)"

    def _execute(self, run: Callable[..., Any]) -> None:
        try:
            with coord.connect(self.endpoint) as client:
                run(coord=SimpleNamespace(lock=partial(_patient_lock, client)), Account=DjangoAccount)
        finally:
            if not connections["default"].in_atomic_block:  # otherwise, the caller has yet to commit
                connections.close_all()

    @contextmanager
    def installed(self) -> Iterator[None]:
        with (
            django_databases(default=django_settings(self.url)),
            override_settings(INSTALLED_APPS=["coord.integrations.django.fencing"]),
        ):
            call_command("migrate", verbosity=0)
            yield

    def fence(self, held: coord.Guard) -> None:
        with atomic():
            django_fence(held)


def django_settings(url: URL) -> dict[str, Any]:
    """Return the entry of ``DATABASES`` for one of SQLAlchemy's URLs."""
    backend = url.get_backend_name()
    if backend == "sqlite":
        return {"ENGINE": "django.db.backends.sqlite3", "NAME": url.database, "OPTIONS": {"timeout": 60}}
    return {
        "ENGINE": f"django.db.backends.{backend}",
        "NAME": url.database,
        "USER": url.username,
        "HOST": url.host,
        "PORT": url.port,
    }


@contextmanager
def django_databases(**databases: dict[str, Any]) -> Iterator[None]:
    """Replace ``DATABASES``, which `override_settings` cannot do."""
    _forget_connections()
    with patch.dict(connections.settings, connections.configure_settings(databases), clear=True):
        try:
            yield
        finally:
            _forget_connections()


def _forget_connections() -> None:
    for connection in connections.all(initialized_only=True):
        connection.close()
        del connections[connection.alias]
