"""`run()` ends a worker whose handlers are all past their visibility timeout, whether or not they were cancelled.

A worker with one slot replaces one stuck handler, and can take no more jobs once two are stuck. The `hanging` fixture
is a handler that blocks until it is released, and `hanging.next_job()` waits for its next call. `job.extend(n)` makes a
job time out in n seconds. `join_worker()` waits for `run()`, and raises its error. `WAITS` is part of the message that
a worker logs when it waits for a stuck handler.
"""

import threading
from collections.abc import Iterator
from queue import SimpleQueue

import pytest

import coord
from coord.recipes.queue.workers import dispatch
from tests.support.waiting import PATIENCE, in_thread, until

HOUR = 3600
WAITS = "no job is taken until one returns"


class Hanging:
    """A handler that ignores `job.lost`, and returns when it is released."""

    def __init__(self) -> None:
        self.started = SimpleQueue[coord.Job]()
        self.release = threading.Event()

    def __call__(self, job: coord.Job) -> None:
        self.started.put(job)
        self.release.wait(2 * PATIENCE)

    def next_job(self) -> coord.Job:
        return self.started.get(timeout=PATIENCE)


@pytest.fixture
def client(monkeypatch: pytest.MonkeyPatch) -> Iterator[coord.Client]:
    monkeypatch.setattr(dispatch, "STUCK_SECONDS", 0.01)
    with coord.connect("memory://") as connected:
        yield connected


@pytest.fixture
def hanging(client: coord.Client) -> Iterator[Hanging]:
    handler = Hanging()
    yield handler
    handler.release.set()


def test_run_raises_when_the_timeout_of_a_cancelled_handler_passes(client: coord.Client, hanging: Hanging) -> None:
    """The first handler times out immediately. The second is cancelled, and the worker ends when its timeout of 1 s
    passes.
    """
    mail = client.queue("mail", visibility_timeout=HOUR, max_attempts=1)
    mail.put_many(range(2))
    join_worker = in_thread(mail.consume(hanging).run)

    hanging.next_job().extend(0)
    job = hanging.next_job()
    job.extend(1)
    mail.cancel(job.id)

    with pytest.raises(coord.CoordError, match="stuck past their visibility_timeout"):
        join_worker()


def test_a_worker_that_raises_immediately_does_not_log_that_it_waits(
    client: coord.Client, hanging: Hanging, caplog: pytest.LogCaptureFixture
) -> None:
    """Both handlers time out immediately, so there is nothing to wait for."""
    mail = client.queue("mail", visibility_timeout=HOUR, max_attempts=1)
    mail.put_many(range(2))
    join_worker = in_thread(mail.consume(hanging).run)

    hanging.next_job().extend(0)
    hanging.next_job().extend(0)

    with pytest.raises(coord.CoordError, match="stuck past their visibility_timeout"):
        join_worker()
    assert WAITS not in caplog.text


def test_a_started_worker_logs_that_its_handlers_have_timed_out_and_waits(
    client: coord.Client, hanging: Hanging, caplog: pytest.LogCaptureFixture
) -> None:
    mail = client.queue("mail", visibility_timeout=HOUR, max_attempts=1)
    *_, last = mail.put_many(range(3))
    mail.consume(hanging).start()

    hanging.next_job().extend(0)
    hanging.next_job().extend(0)
    until(lambda: WAITS in caplog.text, "the worker reports its stuck handlers")
    hanging.release.set()

    assert f"stuck past their visibility_timeout; {WAITS}" in caplog.text
    assert mail.wait(last, timeout=PATIENCE)


def test_without_a_timeout_cancellations_do_not_end_a_worker(
    client: coord.Client, hanging: Hanging, caplog: pytest.LogCaptureFixture
) -> None:
    """Both handlers are stuck after cancellations. The worker waits, and takes the last job once they have returned."""
    mail = client.queue("mail")
    *_, last = mail.put_many(range(3))
    join_worker = in_thread(mail.consume(hanging).run)

    mail.cancel(hanging.next_job().id)
    mail.cancel(hanging.next_job().id)
    until(lambda: WAITS in caplog.text, "the worker reports its stuck handlers")
    hanging.release.set()

    assert mail.wait(last, timeout=PATIENCE)
    client.close()
    join_worker()
