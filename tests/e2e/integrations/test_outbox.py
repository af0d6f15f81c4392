"""The outbox of the database guide loses no row on PostgreSQL, although its process is killed."""

import sys

import psycopg

from tests.e2e.support.subprocesses import Subprocess
from tests.support.documents import example
from tests.support.waiting import until

NOT_APPLICABLE = dict.fromkeys(("works", "server_restarted", "clean_shutdown"), "it is an ordinary queue worker")

ORDERS = 20

# What the guide leaves to the application. The first process dies in a handler, before its commit.
APPLICATION = """
import os, signal, sys
from sqlalchemy import create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

class Base(DeclarativeBase):
    pass

class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    receipt_pending: Mapped[bool]

Session = sessionmaker(create_engine(sys.argv[1].replace("postgresql:", "postgresql+psycopg:")))

def send_email(order):
    if sys.argv[2] == "crashes" and order.id == 7:
        os.kill(os.getpid(), signal.SIGKILL)
    print("sent", order.id)
"""


def test_holder_killed(database, coord_client):
    """Every order gets its receipt, although the first process is killed before it commits one."""
    program = example("guides/database.md", "def queue_receipts")
    program = program.replace('"5s"', '"0.2s", ttl=4').replace("max_attempts=None", "max_attempts=None, ttl=4")
    command = (sys.executable, "-c", APPLICATION + program, database)

    with psycopg.connect(database, autocommit=True) as connection:
        connection.execute("CREATE TABLE orders (id serial PRIMARY KEY, receipt_pending boolean)")
        connection.execute("INSERT INTO orders (receipt_pending) SELECT true FROM generate_series(1, %s)", [ORDERS])

        def is_done() -> bool:
            return connection.execute("SELECT 1 FROM orders WHERE receipt_pending").fetchone() is None

        with Subprocess(*command, "crashes") as first:
            first.wait_for_exit()
        assert not is_done()
        with Subprocess(*command, "works") as second:
            until(is_done, "no order is pending", seconds=60)

    sent = {int(line.split()[1]) for copy in (first, second) for line in copy.stdout.text.splitlines()}
    assert sent == set(range(1, ORDERS + 1))
    assert coord_client.queue("receipts").depth().dead == 0
