"""The page of a job, the lists of a queue, the shards of an instance, and the processes of a configuration.

`store` is a client of a new server, and `mounted(store)` yields an HTTP client for its console. `loaded` returns the
HTML of a page, `section` one titled part of it, and `follow` the page behind a link. To confirm an action, a test loads
its dialog and posts the dialog's `hidden_fields`.
"""

import html
import os
import re
from collections.abc import Iterator

import pytest

import coord
from coord.errors import JobLost
from tests.e2e.console.pages import follow, hidden_fields, loaded, mounted, section, wait_for_text
from tests.e2e.console.support import add_dead_job
from tests.support.stored_jobs import store_jobs
from tests.support.waiting import until

pytestmark = pytest.mark.process


@pytest.fixture
def store(fresh_server) -> Iterator[coord.Client]:
    with coord.connect(fresh_server().endpoint) as client:
        yield client


def test_a_job_has_a_page_with_its_payload_and_failures(store):
    """`add_dead_job` fails a job in this process with a ConnectionError.

    Its page shows the long payload in full, and the failure's process, exception and traceback.
    """
    add_dead_job(store, "mail", item="x" * 5000 + "the end", reason="mailbox full")
    (dead,) = store.queue("mail").dead()

    with mounted(store) as browser:
        page = follow(browser, loaded(browser, "queue?name=mail"), dead.id)
        assert "the end" in section(page, "Payload")
        for text in (f"pid {os.getpid()}", "ConnectionError", "mailbox full", "in add_dead_job"):
            assert text in section(page, "Failures")

        store.queue("mail").discard(dead.id)
        until(lambda: "not in the queue" in loaded(browser, f"queue-job?name=mail&id={dead.id}"), "the job is gone")


def test_a_running_job_shows_its_process_and_any_unfinished_job_can_be_cancelled(store):
    mail = store.queue("mail")
    running, ready, kept = mail.put_many(["running", "ready", "kept"])
    delayed = mail.put("delayed", delay="1h")
    job = mail.take()

    with mounted(store) as browser:
        page = loaded(browser, "queue?name=mail")

        # Both the queue's page and the job's name this process, and for how many seconds it has had the job.
        for text in (section(page, "In progress"), follow(browser, page, running)):
            assert re.search(rf"\(pid {os.getpid()}\).*>\d+ s</time>", text, re.DOTALL)

        for job_id in (running, ready, delayed):
            action = html.unescape(re.findall(f'data-action="/ops/(actions/cancel[^"]*{job_id})"', page)[0])
            form = hidden_fields(loaded(browser, action))
            assert mail.job(job_id) is not None, "the dialog changes nothing"

            browser.post("actions/cancel", data=form).raise_for_status()
            assert mail.job(job_id) is None

            repeated = browser.post("actions/cancel", data=form)
            assert "already ended" in repeated.text

    assert [waiting.id for waiting in mail.waiting().jobs] == [kept]

    # The worker that had taken the first job learns that it was cancelled.
    with pytest.raises(JobLost):
        job.ack()


def linked_jobs(markup: str) -> list[str]:
    """Return the job IDs in links such as ``<a href="queue-job?name=mail&amp;id=ID">ID</a>``."""
    return re.findall(r'id=([\w-]+)">[\w-]+</a>', markup)


def test_waiting_and_delayed_jobs_are_listed_in_pages(store):
    """A page holds 20 jobs, so the 21st is on the second one."""
    waiting = [store.queue("mail").put("soon") for _ in range(21)]
    delayed = store.queue("mail").put("later", delay="1h")

    with mounted(store) as browser:
        first = loaded(browser, "queue?name=mail")
        second = follow(browser, first, "Next page")

    assert linked_jobs(section(first, "Ready") + section(second, "Ready")) == waiting
    assert linked_jobs(section(first, "Delayed")) == [delayed]


def test_dead_jobs_are_listed_and_retried_in_pages(store, monkeypatch):
    """Of 101 dead jobs, the second page shows the second 20, and "retry" covers them all."""
    store_jobs(store, "mail", count=101, state="dead")
    ids = [job.id for job in store.queue("mail").dead()]

    # The console must read the jobs in pages, so remove the method that reads them all at once.
    monkeypatch.delattr(coord.aio.Queue, "dead")  # it has one timeout for all jobs

    with mounted(store) as browser:
        second = follow(browser, loaded(browser, "queue?name=mail"), "Next page")
        assert re.findall(r">([\w-]+)</a><small>", section(second, "Dead jobs")) == ids[20:40]

        form = hidden_fields(loaded(browser, "actions/retry?name=mail"))
        retried = browser.post("actions/retry?name=mail", data=form)
        assert retried.text == "Retried 101 jobs of mail"


def test_a_configuration_shows_who_has_applied_and_who_has_rejected_it(store):
    """Two readers infer the type of "workers" from their defaults. "eight" is a valid str, but not a valid int."""

    def states() -> list[tuple[str, str]]:
        processes = section(loaded(browser, "config?name=/app/"), "Processes")
        return re.findall(r"<b>(\w+)</b>.*?>(applied|rejected|pending)<", processes, re.DOTALL)

    with (
        store.config("/app/", defaults={"workers": "one"}, author="lenient"),
        store.config("/app/", defaults={"workers": 1}, author="strict") as strict,
        mounted(store) as browser,
    ):
        accepted = store.config("/app/").update_stored({"workers": "8"}).revision
        until(lambda: strict.current["workers"] == 8, "the change is applied")
        store.config("/app/").update_stored({"workers": "eight"})
        until(lambda: states() == [("strict", "rejected"), ("lenient", "applied")], "both processes have reported")
        assert f">{accepted}</td>" in section(loaded(browser, "config?name=/app/"), "Processes")


def test_an_instance_shows_its_process_and_is_found_by_it(store):
    """a:1 is registered by this process. b:1 is written as a raw key, so it has no process to show or to search for."""
    process = f"(pid {os.getpid()})"
    store.put("coord/services/orders/anonymous", '{"address":"b:1"}')

    with store.register("orders", "a:1"), mounted(store) as browser:
        until(lambda: process in loaded(browser, "service?name=orders"), "the process is shown")
        assert loaded(browser, "service?name=orders").count(process) == 1

        found = section(loaded(browser, f"service?name=orders&q=pid {os.getpid()}"), "Instances")
        assert "<b>a:1<" in found
        assert ("<b>b:1<" in found) is False


def test_an_instance_is_listed_with_its_shards(store):
    with store.register("orders", "a:1", shards=4), store.register("plain", "b:1"), mounted(store) as browser:
        wait_for_text(browser, "service?name=orders", "<small>shards 0-3</small>")
        assert "shards" not in section(loaded(browser, "service?name=plain"), "Instances")
