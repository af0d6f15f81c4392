"""`fence` with SQLite.

Each owner of a lock has a higher fencing token than the one before. `fence(session, held)` records the token in the
table `fences`, and raises if a higher one is already there for that lock. `write` runs a database transaction that does
only this. `revoke_unnoticed` ends a lease from another client, so that its owner still believes that it holds the lock.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from sqlalchemy import Engine, create_engine, select
from sqlalchemy.orm import Session

import coord
from coord.errors import LeadershipLost, LockLost
from coord.integrations.sqlalchemy import fence, fences
from tests.support.leases import revoke_unnoticed


@pytest.fixture
def engine() -> Iterator[Engine]:
    engine = create_engine("sqlite://")
    fences.create(engine)
    yield engine
    engine.dispose()


def write(engine: Engine, held: coord.Guard) -> None:
    with Session(engine) as session, session.begin():
        fence(session, held)


def test_a_former_owner_is_refused_once_the_next_one_has_written(engine: Engine) -> None:
    with coord.connect("memory://") as client:
        old = client.lock("stock").acquire()
        write(engine, old)

        revoke_unnoticed(client, old.lease)
        with client.lock("stock") as new:
            write(engine, old)  # no other owner has written yet
            write(engine, new)
            write(engine, new)
            with pytest.raises(LockLost, match="a later owner has already written") as caught:
                write(engine, old)

            assert caught.value.name == "stock"
            assert caught.value.fence == old.fence

            with engine.connect() as connection:
                assert connection.execute(select(fences)).all() == [("stock", new.fence)]


def test_a_former_leader_is_refused(engine: Engine) -> None:
    with coord.connect("memory://") as client:
        old = client.election("cron").campaign("first")
        revoke_unnoticed(client, old.lease)

        with client.election("cron").lead("second") as new:
            write(engine, new)
            with pytest.raises(LeadershipLost):
                write(engine, old)


def test_locks_do_not_affect_each_other(engine: Engine) -> None:
    """The lock "stock" was acquired first, so it has the lower token. Its write must not be refused for that."""
    with coord.connect("memory://") as client, client.lock("stock") as older, client.lock("orders") as newer:
        write(engine, newer)
        write(engine, older)
