"""The console and the command say why a job waits, and the dialogs say what follows from an action."""

import html
import re
from collections.abc import Iterator

import pytest

import coord
from coord.errors import JobLost
from tests.e2e.console.pages import confirm, follow, hidden_fields, loaded, mounted, section, wait_for_text
from tests.support.cli import run_cli
from tests.support.stored_jobs import store_jobs
from tests.support.waiting import PATIENCE, in_thread, until

pytestmark = [pytest.mark.process, pytest.mark.same_on_etcd]


@pytest.fixture
def store(endpoint, prefix) -> Iterator[coord.Client]:
    with coord.connect(endpoint, namespace=prefix, timeout=PATIENCE) as client:
        yield client


@pytest.fixture
def browser(store, quick_samples):
    with mounted(store, namespace=store.namespace.decode(), show_values=False) as opened:
        yield opened


@pytest.fixture
def command(store, capsys):
    def run(*words: str) -> str:
        options = [f"--endpoints={store.endpoints[0]}", f"--namespace={store.namespace.decode()}"]
        result = run_cli(capsys, *options, "queue", *words)
        assert result.code == 0, result.err
        return result.out

    return run


def test_each_state_is_named_on_both_pages_and_by_the_command(store, browser, command):
    mail = store.queue("mail")
    postponed = mail.put("postponed")
    mail.take().postpone("30m")
    retried = mail.put("retried")
    mail.take().nack(delay="30m")
    plain = mail.put("later", delay="1h")

    running = mail.put("first", unique_key="alice/1", rerun=True)
    with mail.take():
        successor = mail.put("second", unique_key="alice/1", rerun=True)

        lost = mail.put("lost")
        with coord.connect(store.endpoints, namespace=store.namespace) as worker:
            taken = worker.queue("mail").take()
            worker.lease.revoke(taken.lease)

        queue = wait_for_text(browser, "queue?name=mail", "was lost")
        listed = command("waiting", "mail") + command("active", "mail")
        for job, note in {
            postponed: "postponed by its handler",
            retried: "waits for a retry",
            successor: f"successor that waits for job {running}",
            lost: ") was lost",
        }.items():
            assert note in queue.partition(f'id="job-{job}"')[2].partition("</tr>")[0]
            assert note in loaded(browser, f"queue-job?name=mail&id={job}")
            assert note in command("show", "mail", job)
            assert re.search(f"^{job} .*{re.escape(note)}", listed, re.MULTILINE)
        assert "note:" not in command("show", "mail", plain)

        # A successor has no due time, and each of the two jobs leads to the other.
        assert "after its predecessor" in section(queue, "Delayed")
        assert "due:" not in command("show", "mail", successor)
        assert re.search(f"^{running} .*{successor}", listed, re.MULTILINE)
        page = follow(browser, queue, "Show successor")
        assert "alice/1" in page
        assert "due <" not in page
        assert f"Job {running}" in follow(browser, page, "Show predecessor")

        # coord's own reason is no value.
        mail.take().nack(delay="30m")
        wait_for_text(browser, f"queue-job?name=mail&id={lost}", "the consumer was lost")


def test_no_successor_is_started_or_deleted_without_notice(store, browser):
    mail = store.queue("mail")
    running = mail.put("first", unique_key="alice", rerun=True)
    held = mail.take()
    cancel = f"actions/cancel?name=mail&id={running}"

    dialog = loaded(browser, cancel)
    assert "Other jobs are not affected" in dialog
    successor = mail.put("second", unique_key="alice", rerun=True)
    assert "now has a successor" in browser.post("actions/cancel", data=hidden_fields(dialog)).text
    assert mail.job(running)

    dialog = loaded(browser, cancel)
    assert "Other jobs are not affected" not in dialog
    assert re.search(f"{successor}.*cancel the successor first", dialog)
    assert "This includes 1 successor" in loaded(browser, "actions/purge?name=mail")

    browser.post("actions/cancel", data=hidden_fields(dialog)).raise_for_status()
    assert [waiting.id for waiting in mail.waiting().jobs] == [successor]
    with pytest.raises(JobLost):
        held.ack()


def test_cancelling_a_postponed_job_does_not_advise_dropping_its_successor(store, browser):
    mail = store.queue("mail")
    postponed = mail.put("first", unique_key="alice", rerun=True)
    mail.take().postpone("30m")
    successor = mail.put("second", unique_key="alice", rerun=True)

    dialog = loaded(browser, f"actions/cancel?name=mail&id={postponed}")
    assert f"job {successor}, then stops waiting for it" in dialog
    assert "cancel the successor first" not in dialog

    browser.post("actions/cancel", data=hidden_fields(dialog)).raise_for_status()
    assert [waiting.id for waiting in mail.waiting().jobs] == [successor]


def test_a_closed_gate_is_shown_and_can_be_opened(store, browser, command):
    def take() -> str:
        with store.queue("build", gate=coord.QueueGate(count=10)).take(timeout=PATIENCE) as job:
            return job.item

    store.queue("build").put("first")
    taken = in_thread(take)

    page = wait_for_text(browser, "queue?name=build", "the gate stays closed")
    assert "held back until 10 jobs are ready" in page
    assert "Open gate" in page
    wait_for_text(browser, "queues", "gate closed")
    assert "closed until 10 jobs are ready" in command("list")
    assert "opens it" in loaded(browser, "actions/resume-queue?name=build")

    confirm(browser, "resume-queue?name=build").raise_for_status()
    assert taken() == "first"
    assert "gate closed" not in loaded(browser, "queue?name=build")


def test_a_paused_queue_is_not_said_to_wait_for_its_gate(store, command):
    build = store.queue("build", gate=coord.QueueGate(count=10))
    with build.consume(print).start():
        until(build.closed_gate, "the consumer is idle")
        build.pause()

        assert "closed until" not in command("list")


def test_an_emptied_page_of_dead_jobs_gives_way_to_the_first(store, browser):
    store_jobs(store, "mail", count=21, state="dead")
    (second,) = re.findall('href="/ops/([^"]*)">Next page', wait_for_text(browser, "queue?name=mail", "Next page"))

    store.queue("mail").discard(store.queue("mail").dead()[-1].id)

    def rows() -> int:
        return section(loaded(browser, html.unescape(second)), "Dead jobs").count('id="job-')

    until(lambda: rows() == 20, "the first page is shown")
