"""Code from the documentation, under the failure that its page promises to survive.

`definitions(page, text)` executes an example without the demonstration at its end, and returns its names. The examples
of `fence()` need database servers, and are in tests/e2e/integrations/test_fence.py.
"""

import ast
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

import coord
from coord.testing.server import FaultyServer
from tests.conftest import make_server
from tests.e2e.support.subprocesses import Subprocess
from tests.support.documents import example
from tests.support.relay import Relay, Request
from tests.support.waiting import PATIENCE, until


def definitions(page: str, containing: str) -> dict[str, Any]:
    """Execute an example up to the end of its last function."""
    module = ast.parse(example(page, containing))
    while not isinstance(module.body[-1], ast.FunctionDef):
        module.body.pop()

    names: dict[str, Any] = {}
    exec(compile(module, page, "exec"), names)
    return names


@pytest.fixture
def server() -> Iterator[FaultyServer]:
    with FaultyServer() as server:
        yield server


@pytest.fixture
def relay() -> Iterator[Relay]:
    """A relay in front of a server. A request that it withholds arrives only with `deliver_late_copies`."""
    with make_server("bundled") as process:
        process.start()
        with closing(Relay(process.endpoint.removeprefix("http://"))) as relay:
            relay.patience = PATIENCE
            yield relay


def withhold_next_write(relay: Relay, key: bytes) -> None:
    def withholds(request: Request) -> bool:
        if not request.writes or key not in request.message:
            return False
        relay.withholds = lambda _: False
        return True

    relay.withholds = withholds


# --- The SQL in "Fencing"


@pytest.mark.parametrize("late_write", ["before the read", "after the read", "after the write"])
def test_handwritten_sql_loses_no_sale(server: FaultyServer, late_write: str) -> None:
    """A holder reads, and loses its lease. Its write then arrives at each point of its successor's sale."""
    page = definitions("guides/database.md", "def get_apples")
    get_apples = page["get_apples"]
    set_apples = page["set_apples"]

    with closing(page["db"]), coord.connect(server.url) as client:
        old = client.lock("stock").acquire()
        initial_stock = get_apples(old.fence)
        server.expire(old.lease)

        results = []

        def reach(point: str) -> None:
            if point == late_write:
                results.append(set_apples(initial_stock - 1, old.fence))

        with server.direct.lock("stock") as new:
            reach("before the read")
            stock = get_apples(new.fence)
            reach("after the read")
            assert set_apples(stock - 1, new.fence) == "accepted"
            reach("after the write")

            sales = 1 + results.count("accepted")
            assert get_apples(new.fence) == initial_stock - sales


# --- One pending task


def test_an_edit_during_the_task_is_indexed(coord_client: coord.Client) -> None:
    page = definitions("guides/more-locks.md", "def request_indexing")
    document = {"text": "first"}
    indexed = []

    def index_during_an_edit(_message: str) -> None:
        indexed.append(document["text"])
        if document["text"] == "first":
            document["text"] = "second"
            page["request_indexing"](7)

    page["print"] = index_during_an_edit  # the example prints in place of the work
    page["request_indexing"](7)
    while page["sent"]:
        page["index"](*page["sent"].pop())

    assert indexed == ["first", "second"]


def test_a_task_whose_token_has_expired_still_indexes(coord_client: coord.Client) -> None:
    page = definitions("guides/more-locks.md", "def request_indexing")
    indexed: list[str] = []
    page["print"] = indexed.append
    page["request_indexing"](7)

    (detached,) = [item for item in coord_client.range("", prefix=True).items if b"/7/" in item.key]
    coord_client.lease.revoke(detached.lease)
    page["index"](*page["sent"].pop())

    assert indexed == ["indexing 7"]


# --- The transactional outbox


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"

    id: Mapped[int] = mapped_column(primary_key=True)
    receipt_pending: Mapped[bool]


@pytest.fixture
def outbox(coord_client: coord.Client, tmp_path: Path) -> Iterator[dict[str, Any]]:
    """The names of the example, on a database with one order that has no job yet."""
    engine = create_engine(f"sqlite:///{tmp_path}/shop.db")
    Base.metadata.create_all(engine)

    page = definitions("guides/database.md", "def queue_receipts")
    page.update(Session=sessionmaker(engine), Order=Order)
    page["place_order"]()
    yield page
    engine.dispose()


def test_a_pending_row_gets_one_receipt_although_it_is_queued_repeatedly(outbox: dict[str, Any]) -> None:
    receipts = outbox["receipts"]
    sent: list[int] = []
    outbox["send_email"] = lambda order: sent.append(order.id)

    outbox["queue_receipts"]()
    outbox["queue_receipts"]()
    assert receipts.qsize() == 1

    with receipts.take() as job:
        outbox["send_receipt"](job)
    outbox["queue_receipts"]()
    assert receipts.empty()

    # This job stands for one from a slow run of `queue_receipts`, which read the row while it was still pending.
    receipts.put(1)
    with receipts.take() as job:
        outbox["send_receipt"](job)
    assert sent == [1]


def test_a_row_that_always_fails_stays_pending_with_a_single_job(outbox: dict[str, Any]) -> None:
    def refuse(_order: Order) -> None:
        raise ConnectionError

    receipts = outbox["receipts"]
    outbox["send_email"] = refuse

    job_ids = set()
    for _ in range(25):  # by default, a job is dead after 20 attempts
        outbox["queue_receipts"]()
        with receipts.take(timeout=PATIENCE) as job:
            with pytest.raises(ConnectionError):
                outbox["send_receipt"](job)
            job.nack(delay=0)
        job_ids.add(job.id)

    assert len(job_ids) == 1


# --- A single copy of a program


def start_copy(server: FaultyServer) -> Subprocess:
    program = example("reference/locks.md", "already running") + "print('started')\ninput()"
    return Subprocess(sys.executable, "-c", program, environment={"COORD_ENDPOINTS": server.url}, pipe_stdin=True)


def test_only_one_copy_runs_after_an_outage(server: FaultyServer) -> None:
    with start_copy(server) as first:
        first.wait_for("started")
        with start_copy(server) as refused:
            assert refused.wait_for_exit() == 1

        with server.partition():
            until(lambda: not server.direct.lock("only-one").locked(), "the lock expires", seconds=60)

        with start_copy(server) as second:
            second.wait_for("started")
            until(lambda: not first.running, "the first copy exits")
            assert first.wait_for_exit() == 1

            second.send_line("exit normally")
            assert second.wait_for_exit() == 0


def test_a_forked_child_of_the_single_copy_exits_quietly(server: FaultyServer) -> None:
    """The child finalizes the inherited client only after Python has cleared the globals of coord's modules."""
    fork = "if os.fork() == 0: sys.exit()\nprint(os.wait()[1])"
    program = example("reference/locks.md", "already running") + fork

    command = [sys.executable, "-Wignore::DeprecationWarning", "-c", program]  # about forking with threads
    environment = os.environ | {"COORD_ENDPOINTS": server.url}
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)

    assert result.stdout == "0\n"
    assert result.stderr == ""


# --- Writes without a response


def test_both_locks_frees_the_old_lock_although_its_deletion_is_lost(relay: Relay) -> None:
    both_locks = definitions("migration/etcd3.md", "def both_locks")["both_locks"]

    with coord.connect(relay.url) as client:
        with both_locks(client, "stock"):
            withhold_next_write(relay, b"/locks/stock")
        assert client.get("/locks/stock") is None

        # The lost deletion must not free the lock of the next holder, which has the same lease.
        until(lambda: relay.abandoned, "the first deletion is given up")
        with both_locks(client, "stock"):
            relay.deliver_late_copies()
            assert client.get("/locks/stock") is not None


def test_a_late_copy_of_a_repeated_write_does_not_undo_the_next_write(relay: Relay) -> None:
    store = definitions("reference/client.md", "def store")["store"]

    with coord.connect(relay.url) as client:
        client.put("apples", "12")

        withhold_next_write(relay, b"apples")
        store(client, "apples", "11")
        assert apples(client) == "11"

        store(client, "apples", "10")
        until(lambda: relay.abandoned, "the first attempt is given up")
        relay.deliver_late_copies()
        assert apples(client) == "10"


def apples(client: coord.Client) -> str:
    item = client.get("apples")
    assert item is not None
    return item.text


# --- A job that changes keys


def test_a_repeated_job_is_added_once(coord_client: coord.Client) -> None:
    """Each job is given back after its write, as if its worker had crashed before the acknowledgement."""
    add_to_total = definitions("manual/queues.md", "def add_to_total")["add_to_total"]
    amounts = coord_client.queue("amounts")
    amounts.put_many([3, 4])

    for _ in range(4):
        with amounts.take(timeout=PATIENCE) as job:
            add_to_total(job)
            if job.attempts == 1:
                job.nack(delay=0)

    assert amounts.empty()
    assert coord_client.get("total").text == "7"
