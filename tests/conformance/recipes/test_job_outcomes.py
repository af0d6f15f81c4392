"""Waiting for a job, leaving a result and cancelling, on every server.

`client` is connected to a shared server, in a namespace of the test's own. A test with `api` runs once with the
blocking client and once with asyncio; `api.run` returns the result of a call in both. `in_thread(work)` starts a thread
and returns a function that waits for its result.

`api_client` is a client of that API in the same namespace. `outcome` waits for a job with `Queue.wait`, and returns how
it ended and why. ENDINGS has each way to end a job, with the outcome that a waiter must get.
"""

from collections.abc import Callable, Iterator
from typing import Any

import pytest

import coord
from coord.errors import JobFailed, JobLost, WaitTimeout
from coord.types import Access
from tests.support.both_apis import Api
from tests.support.servers import ServerProcess
from tests.support.waiting import PATIENCE, in_thread, retry_until_response, until


@pytest.fixture
def api_client(api: Api, server: ServerProcess, prefix: bytes) -> Iterator[Any]:
    """A client of the API under test, in the namespace of the blocking `client`."""
    with api.connect(server.endpoint, namespace=prefix, timeout=PATIENCE) as client:
        yield client


def retry_and_ack(mail: coord.Queue, _job_id: str) -> None:
    mail.take().nack(delay=0.01)
    mail.take().ack()


def kill(mail: coord.Queue, _job_id: str) -> None:
    mail.take().nack(delay=0)
    mail.take().nack(reason="no such user", retry=False)


def kill_and_purge(mail: coord.Queue, job_id: str) -> None:
    kill(mail, job_id)
    assert not mail.cancel(job_id)
    mail.purge(dead=True)


def discard_orphan(mail: coord.Queue, job_id: str) -> None:
    mail.take().release()
    assert mail.discard(job_id)


def cancel_delayed(mail: coord.Queue, job_id: str) -> None:
    mail.take().nack(delay="1h")
    assert mail.cancel(job_id)


def cancel_running(mail: coord.Queue, job_id: str) -> None:
    job = mail.take()
    assert mail.discard(job_id) is False, "a running job cannot be discarded"
    assert mail.cancel(job_id) is True
    assert mail.cancel(job_id) is False, "it is already cancelled"
    with pytest.raises(JobLost):
        job.put("result", ttl=60)
    job.release()


def delete_all_keys(mail: coord.Queue, _job_id: str) -> None:
    job = mail.take()
    client: Any = mail._client
    client.delete("coord/queues/mail/", prefix=True)
    job.release()


ENDINGS: dict[str, tuple[Callable[[coord.Queue, str], object], tuple[str, str]]] = {
    "acknowledged": (retry_and_ack, ("done", "")),
    "dead": (kill, ("dead", "no such user")),
    "dead and purged": (kill_and_purge, ("dead", "no such user")),
    "purged": (lambda mail, _: mail.purge(), ("discarded", "")),
    "discarded as an orphan": (discard_orphan, ("discarded", "")),
    "deleted by hand": (delete_all_keys, ("discarded", "")),
    "cancelled while ready": (coord.Queue.cancel, ("cancelled", "")),
    "cancelled while delayed": (cancel_delayed, ("cancelled", "")),
    "cancelled while running": (cancel_running, ("cancelled", "")),
}


def outcome(api: Api, client: Any, job_id: str, timeout: float) -> tuple[str, str]:
    """Wait for a job, and return how it ended and the reason."""
    try:
        assert api.run(client.queue("mail").wait(job_id, timeout=timeout)) is True
    except JobFailed as failure:
        error = failure
    else:
        return "done", ""

    assert error.name == "mail"
    assert error.job == job_id
    return error.cause, error.reason


@pytest.mark.parametrize("ending", ENDINGS)
def test_an_early_and_a_late_waiter_agree(client: coord.Client, api: Api, api_client: Any, ending: str) -> None:
    """One waiter is already watching when the job ends, and another asks only afterwards. Both must get the same
    outcome.
    """
    end, expected = ENDINGS[ending]
    mail = client.queue("mail")
    job_id = mail.put("x", unique_key="only", rerun=False)

    with pytest.raises(WaitTimeout):
        retry_until_response(lambda: outcome(api, api_client, job_id, timeout=0))

    def end_once_awaited() -> None:
        # `_inboxes` has an entry for each of the client's open watches.
        until(lambda: api_client._backend._hub._inboxes, "the job is watched")
        end(mail, job_id)

    join_thread = in_thread(end_once_awaited)
    early = outcome(api, api_client, job_id, timeout=PATIENCE)
    join_thread()

    # The job has ended, so its unique key is free again.
    next_id = mail.put("x", unique_key="only", rerun=False)
    assert next_id != job_id

    late = outcome(api, api_client, job_id, timeout=0)
    assert early == expected
    assert late == expected


def test_a_result_outlives_its_job_and_its_client(client: coord.Client, api: Api, api_client: Any) -> None:
    client.queue("mail").put("x")
    job = api.run(api_client.queue("mail").take())
    api.run(job.put("result", "42", ttl="1h"))
    api.run(job.ack())
    api.run(api_client.close())

    result = client.get("result")
    assert result is not None
    assert result.value == b"42"

    # The result has a lease of its own, for an hour that is rounded up.
    assert 3500 < client.lease.time_to_live(result.lease).remaining < 4200


def test_a_role_needs_only_the_keys_of_the_queue(fresh_server: Callable[..., ServerProcess]) -> None:
    """A user with access to only this queue's keys can put, consume, cancel and wait."""
    endpoint = fresh_server("--bcrypt-cost=4").endpoint
    with coord.connect(endpoint) as admin:
        for user in ("root", "ana"):
            admin.auth.add_user(user, "secret")
            admin.auth.add_role(user)
            admin.auth.grant_role(user, user)
        admin.auth.grant("ana", "coord/queues/mail/", prefix=True, access=Access.READWRITE)
        admin.auth.enable()

    with coord.connect(endpoint, user="ana", password="secret") as client:
        mail = client.queue("mail", ttl=600)
        hung, following = mail.put_many(["hung", "following"])

        # The first job blocks the worker until it is cancelled, so the second finishes only if the cancellation
        # arrives.
        worker = mail.consume(lambda job: job.id == hung and job.lost.wait(2 * PATIENCE)).start()
        until(mail.in_progress, "the job runs")

        assert mail.cancel(hung)
        assert mail.wait(following, timeout=PATIENCE)
        with pytest.raises(JobFailed, match="was cancelled"):
            mail.wait(hung)
        worker.stop()
