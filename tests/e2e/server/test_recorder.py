"""``coord record-history`` on a real etcd. `test_recording` has the cases that need no recorder.

`start_recorder` starts one for the namespace of `client`, and waits until it logs a line. `wait_until_recorded` returns
a revision up to which the store can be compacted without a loss.
"""

import json
import random
import secrets
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any

import pytest

import coord
from coord.errors import SpaceExceeded, UsageError
from coord.ops import Put
from coord.types import EventHistory, HistoryEvent
from tests.conftest import make_server
from tests.e2e.server.etcd_site import Site, guide
from tests.e2e.server.recordings import (
    PATIENCE,
    actions,
    iso,
    may_have_happened,
    recorded_revision,
    take_turn,
    wait_until_recorded,
)
from tests.e2e.support import subprocesses
from tests.e2e.support.subprocesses import Subprocess
from tests.support import golang
from tests.support.authority import Authority
from tests.support.leases import recipes_lease
from tests.support.servers import ETCD, ServerProcess
from tests.support.waiting import in_thread, until

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.real_etcd, pytest.mark.timeout(600)]

type StartRecorder = Callable[..., Subprocess]

# The command, but with a page for every few events.
SMALL_PAGES = """
from coord._client.history import recorder
from coord.cli.main import main

recorder.WRITE_SECONDS = 0.1
recorder.FULL_PAGE_UNPACKED = 2000
main()
"""


@pytest.fixture
def etcd() -> Iterator[ServerProcess]:
    with make_server(ETCD, flags=("--quota-backend-bytes=30000000", "--bcrypt-cost=4")) as server:
        yield server.start()


@pytest.fixture
def client(etcd: ServerProcess) -> Iterator[coord.Client]:
    with coord.connect(etcd.endpoint, namespace="shop/", timeout=PATIENCE) as client:
        yield client


@pytest.fixture
def start_recorder(etcd: ServerProcess) -> Iterator[StartRecorder]:
    with ExitStack() as stack:

        def start(*options: str, logs: str = "Recording", namespace: str = "shop/", small: bool = False) -> Subprocess:
            arguments = (f"--endpoints={etcd.endpoint}", f"--namespace={namespace}", "record-history", *options)
            process = subprocesses.python(SMALL_PAGES, *arguments) if small else subprocesses.coord(*arguments)
            stack.enter_context(process).wait_for(logs, PATIENCE)
            return process

        yield start


def stop(recorder: Subprocess) -> None:
    recorder.signal(signal.SIGTERM)
    recorder.wait_for_exit(PATIENCE)


def revision(client: coord.Client) -> int:
    return client.range("any").header.revision


def history_findings(client: coord.Client) -> list[str]:
    return [finding.advice for finding in client.doctor(timeout=PATIENCE) if finding.check == "history"]


# --- the guide's cluster

BILLING = """
import dataclasses, signal, coord

@dataclasses.dataclass
class Settings:
    discount: int = 0

def pack(job):
    raise ValueError("card 4111")

with coord.register("billing", "127.0.0.1:9001"), coord.config("app/", Settings), coord.lock("invoices"):
    with coord.election("leader").lead("billing-1"):
        coord.queue("orders", max_attempts=1).consume(pack).start()
        print("ready", flush=True)
        signal.pause()
"""


@pytest.fixture
def site() -> Iterator[Site]:
    with tempfile.TemporaryDirectory() as home, ExitStack() as stack:
        site = Site(Path(home), stack)
        site.run(guide("1. Create the keys and the configuration"))
        site.install("abc")
        site.start("abc")
        site.run("coord cluster add-user prod shop --prefix shop/")
        yield site


def test_the_eight_questions_are_answered_after_a_compaction(site: Site) -> None:
    """The leader of billing rejects a setting and fails a job. It is killed while this process waits for its lock."""
    environment = {"COORD_ENDPOINTS": (site.home / "prod/shop").as_uri()}
    with site.connect("shop") as shop, shop.lock("ancient", ttl=60) as ancient:
        site.run(guide("9. Record the history"))
        site.start_recorder("shop").wait_for("Recording the history.", PATIENCE)

        with subprocesses.python(BILLING, environment=environment) as billing:
            billing.wait_for("ready", PATIENCE)
            shop.config("app/", author="ann").update_stored({"discount": "sixty"})
            shop.queue("orders").put("gift card")
            until(shop.queue("orders").dead, "the job is dead", PATIENCE)
            until(lambda: "rejected" in actions(shop.history("app/")), "the setting is rejected", PATIENCE)

            waiter = in_thread(lambda: take_turn(shop, "invoices"))
            until(lambda: len(shop.lock("invoices").contenders()) == 2, "this process waits", PATIENCE)
            wait_until_recorded(shop)
            stuck = time.time()
        turn = waiter()
        until(lambda: not shop.instances("billing"), "the instance has left", PATIENCE)
        left = time.time()

        with site.connect("root") as root:
            root.compact(wait_until_recorded(shop))

        def ask(name: str, since: float, until: float) -> dict[str, list[dict[str, Any]]]:
            """Return the events that the command prints, by action."""
            times = f"--since {iso(since)} --until {iso(until)}"
            printed = site.run(f"coord --endpoints {environment['COORD_ENDPOINTS']} history {name} {times} -w json")
            events: dict[str, list[dict[str, Any]]] = {}
            for event in json.loads(printed)["events"]:
                events.setdefault(event["action"], []).append(event)
            return events

        invoices = ask("invoices", stuck, stuck)
        assert invoices["acquired"][0]["pid"] == billing.pid
        assert invoices["requested"][1]["fence"] == turn.fence
        assert invoices["released"][0]["fence"] == turn.fence
        assert may_have_happened(HistoryEvent(**invoices["lease_ended"][0]), stuck, turn.ended)

        assert ask("leader", stuck, stuck)["acquired"][0]["who"].startswith("billing-1")
        assert ask("ancient", stuck, stuck)["holding"][0]["fence"] == ancient.fence

        everything = ask("", stuck - 3600, time.time())

    [departure] = [event for event in everything["lease_ended"] if event["name"] == "billing"]
    assert may_have_happened(HistoryEvent(**departure), stuck, left)
    assert everything["changed"][0]["who"] == "shop (ann)"
    assert everything["rejected"][0]["pid"] == billing.pid
    assert everything["failed"][0]["message"].endswith("with ValueError")
    assert "card 4111" not in str(everything)


# --- what is recorded


def work_at_random(client: coord.Client, choose: random.Random, steps: int, held: list[ExitStack]) -> None:
    """Acquire and release recipes. `held` has those that are not released yet."""
    recipes: list[Callable[[str], Any]] = [
        lambda name: client.lock(name, ttl=60),
        lambda name: client.semaphore(name, 2, ttl=60),
        lambda name: client.election(name, ttl=60).lead("value"),
        lambda name: client.register("api", "127.0.0.1:1", id=name, ttl=60),
    ]
    for _ in range(steps):
        name = f"name-{choose.randrange(10**9)}"
        held.append(ExitStack())
        held[-1].enter_context(choose.choice(recipes)(name))

        take_turn(client, "hot")
        client.put("data", name)
        while held and choose.random() < 0.5:
            held.pop(choose.randrange(len(held))).close()


def facts(history: EventHistory, last: int) -> list[HistoryEvent]:
    """Return the events up to a revision, without their times. Recorders are left out, as they have just started."""
    events = [event for event in history.events if event.revision <= last and event.name != "coord-history/recorder"]
    return [event._replace(time=None, clock="", earliest=None, latest=None) for event in events]


def test_a_recording_equals_a_replay_wherever_the_store_is_compacted(
    client: coord.Client, start_recorder: StartRecorder
) -> None:
    """Recorders take over from each other during a random workload. One read is made before any compaction."""
    choose = random.Random(1)
    lease = recipes_lease(client, 60)
    until(lambda: lease in client.processes(), "the process key")
    held: list[ExitStack] = []

    recorder = start_recorder(small=True)
    for _ in range(2):
        standby = start_recorder(logs="Standing by", small=True)
        for _ in range(3):
            work_at_random(client, choose, 10, held)
            wait_until_recorded(client)
        stop(recorder)
        work_at_random(client, choose, 10, held)
        standby.wait_for("Recording", PATIENCE)  # otherwise the next standby could take over first
        recorder = standby
    last = wait_until_recorded(client)

    replay = client.history(max_revisions=None)
    assert replay.begins == "start"
    assert client.range("coord-history/v1/pages/", prefix=True, count_only=True).count > 4

    for seam in [*sorted(choose.sample(range(10, last), 12)), last]:
        client.compact(seam)
        for name in (None, "hot"):
            history = client.history(name, max_revisions=None)
            assert history.begins == "recording"
            assert facts(history, last) == facts(replay.select(name=name), last), f"compacted at {seam}"

    for stack in held:
        stack.close()


def test_a_paused_recorder_invents_no_time(client: coord.Client, start_recorder: StartRecorder) -> None:
    recorder = start_recorder()
    recorder.signal(signal.SIGSTOP)
    turn = take_turn(client, "invoices")
    until(lambda: time.time() > turn.ended + 2.5, "an arrival time would be wrong")
    recorder.signal(signal.SIGCONT)
    client.compact(wait_until_recorded(client))

    history = client.history("invoices").select(since=turn.began, until=turn.ended)
    _, acquired, released = history.events
    assert acquired.time is None
    assert " to " in acquired.describe_time()
    assert may_have_happened(acquired, turn.began, turn.ended)
    assert may_have_happened(released, turn.began, turn.ended)


def test_a_compaction_without_a_recorder_leaves_a_dated_gap(
    client: coord.Client, start_recorder: StartRecorder
) -> None:
    assert not history_findings(client)
    recorder = start_recorder()
    with client.lock("long", ttl=60) as held:
        wait_until_recorded(client)
        assert not history_findings(client)

        stop(recorder)
        [advice] = history_findings(client)
        assert "coord --namespace=shop/ del --prefix coord-history/" in advice

        lost = take_turn(client, "lost")
        client.compact(revision(client))
        start_recorder()
        client.compact(wait_until_recorded(client))

        [gap] = client.history("lost").select(since=lost.began, until=lost.ended).events
        assert gap.action == "gap"
        assert may_have_happened(gap, lost.began, lost.ended)

        history = client.history("long")
        assert actions(history) == ["requested", "acquired", "gap", "holding"]
        assert history.events[-1].fence == held.fence


def test_a_recorder_continues_after_a_restore(
    etcd: ServerProcess, client: coord.Client, start_recorder: StartRecorder
) -> None:
    start_recorder()
    saved = take_turn(client, "invoices")
    wait_until_recorded(client)
    client.maintenance.snapshot(etcd.home / "backup.db")
    take_turn(client, "invoices")
    client.close()

    etcd.kill()
    etcd.lose_data()
    identity = ("--name=default", f"--initial-cluster=default={etcd.peer_url}", f"--data-dir={etcd.data_dir}")
    options = (f"--initial-advertise-peer-urls={etcd.peer_url}", "--bump-revision=1000000", "--mark-compacted")
    restore = (golang.program("etcdutl"), "snapshot", "restore", etcd.home / "backup.db", *identity, *options)
    subprocess.run([*restore, "--initial-cluster-token=new"], check=True, capture_output=True)

    with coord.connect(etcd.start().endpoint, namespace="shop/", timeout=PATIENCE) as restored:
        newer = take_turn(restored, "invoices")
        restored.compact(wait_until_recorded(restored))
        history = restored.history("invoices", max_revisions=None)

    assert [tenure.fence for tenure in history.tenures()] == [saved.fence, newer.fence]
    assert actions(history).count("gap") == 1


def test_recording_continues_after_it_was_deleted(client: coord.Client, start_recorder: StartRecorder) -> None:
    start_recorder()
    with client.lock("long", ttl=60):
        wait_until_recorded(client)
        client.delete("coord-history/v1/", prefix=True)
        take_turn(client, "noticed")
        until(lambda: recorded_revision(client), "a new page has begun", PATIENCE)
        client.compact(wait_until_recorded(client))

        history = client.history("long")
        assert history.begins == "recording"
        assert actions(history) == ["holding"]


def test_a_follower_gets_times_once_a_recorder_starts(client: coord.Client, start_recorder: StartRecorder) -> None:
    parts: Any = client.follow_history("invoices")
    with closing(parts):
        assert not next(parts).has_times
        start_recorder()
        until(lambda: next(parts).has_times, "the follower has times", PATIENCE)

        turn = take_turn(client, "invoices")
        events = until(lambda: next(parts).events, "the turn arrives", PATIENCE)
        assert may_have_happened(events[0], turn.began, turn.ended)


# --- what it writes


def stays_idle(client: coord.Client, seconds: float) -> bool:
    """Return whether nothing is written for some time."""
    before = revision(client)
    end = time.monotonic() + seconds
    until(lambda: time.monotonic() > end, "the time has passed")
    return revision(client) == before


def test_recorders_leave_an_idle_store_idle(client: coord.Client, start_recorder: StartRecorder) -> None:
    """A compaction makes a recorder say that nothing has happened. That must not make the others write on and on."""
    for namespace in ("shop/", "mail/", ""):
        start_recorder(namespace=namespace)
    take_turn(client, "invoices")
    wait_until_recorded(client)

    with coord.connect(client.endpoints, timeout=PATIENCE) as other:
        for _ in range(5):
            other.put("elsewhere", "")
        other.compact(revision(other))

    until(lambda: actions(client.history("invoices")) == ["requested", "acquired", "released"], "no gap", PATIENCE)
    until(lambda: stays_idle(client, 12), "the recorders have stopped writing", PATIENCE)


def hold_long_names(client: coord.Client, batches: int) -> None:
    """Hold 50 locks for each batch, and end them all in one revision. A batch takes about 200 kB of a recording."""
    lease = client.lease.grant(600).id
    for _ in range(batches):
        keys = [f"{secrets.token_urlsafe(700)}/{lease:x}".encode() for _ in range(50)]
        client.txn().then(*(Put(key, b"", lease=lease) for key in keys)).commit()
    client.lease.revoke(lease)


def test_the_oldest_pages_are_deleted(client: coord.Client, start_recorder: StartRecorder) -> None:
    with client.lock("long", ttl=60) as held:
        start_recorder("--max-megabytes=1")
        first = take_turn(client, "first")
        for _ in range(10):
            hold_long_names(client, batches=1)
            client.compact(wait_until_recorded(client))

        pages = client.range("coord-history/v1/pages/", prefix=True).items
        assert 250_000 < sum(len(page.value) for page in pages) <= 1_000_000

        history = client.history("long", max_revisions=None)
        assert history.first_revision > first.fence
        assert [(event.action, event.fence) for event in history.events] == [("holding", held.fence)]


def test_a_backlog_is_split_into_chunks_that_fit(client: coord.Client, start_recorder: StartRecorder) -> None:
    recorder = start_recorder()
    recorder.signal(signal.SIGSTOP)
    for _ in range(10):
        hold_long_names(client, batches=1)
    recorder.signal(signal.SIGCONT)
    client.compact(wait_until_recorded(client))

    history = client.history()
    assert "gap" not in actions(history)
    assert sum(len(tenure.name) > 700 for tenure in history.tenures()) == 500


def test_events_that_are_too_large_are_logged_and_leave_a_gap(
    client: coord.Client, start_recorder: StartRecorder
) -> None:
    recorder = start_recorder()
    hold_long_names(client, batches=10)

    recorder.wait_for("are too large to store", PATIENCE)
    client.compact(wait_until_recorded(client))
    assert "gap" in actions(client.history("any"))


def test_a_full_quota_is_logged_once(client: coord.Client, start_recorder: StartRecorder) -> None:
    recorder = start_recorder()
    with client.lock("invoices", ttl=60), suppress(SpaceExceeded):
        while True:
            client.put("filler", bytes(1_000_000))
    recorder.wait_for("interrupted", PATIENCE)
    until(lambda: stays_idle(client, 7), "the recorder has tried again", PATIENCE)
    _, _, since_last_write = recorder.text.rpartition("Recording the history.")
    assert since_last_write.count("interrupted") == 1

    client.compact(revision(client), physical=True)
    client.maintenance.defragment(client.endpoints[0])
    client.maintenance.disarm()
    wait_until_recorded(client)


def test_a_recorder_outlasts_an_expired_certificate(tmp_path: Path) -> None:
    authority = Authority(tmp_path / "ca")
    cert, key = authority.issue("server")
    with make_server(ETCD, flags=[f"--cert-file={cert}", f"--key-file={key}"], probe=False) as etcd:
        etcd.endpoint = etcd.endpoint.replace("http:", "https:")
        etcd.start()

        with subprocesses.coord(
            f"--endpoints={etcd.endpoint}", f"--cacert={authority.ca}", "record-history"
        ) as recorder:
            recorder.wait_for("Recording", PATIENCE)
            etcd.kill()
            authority.issue("server", days=0)
            expired_at = time.time() + 1.1  # it is valid until the end of the second in which it was issued
            until(lambda: time.time() > expired_at, "the certificate has expired")
            etcd.start()
            recorder.wait_for("The recording is interrupted", PATIENCE)
            recorder.wait_for("certificate", PATIENCE)

            authority.issue("server")
            with coord.connect(etcd.endpoint, tls=coord.Tls(ca=authority.ca), timeout=PATIENCE) as client:
                wait_until_recorded(client)


# --- where it must not run


def test_the_recording_needs_permission_on_the_whole_namespace(
    etcd: ServerProcess, client: coord.Client, start_recorder: StartRecorder
) -> None:
    recorder = start_recorder()
    take_turn(client, "public")
    stop(recorder)

    with coord.connect(etcd.endpoint, timeout=PATIENCE) as root:
        for name in ("root", "guest"):
            root.auth.add_role(name)
            root.auth.add_user(name, "secret")
            root.auth.grant_role(name, name)
        for prefix in ("shop/coord/", "shop/public/"):
            root.auth.grant("guest", prefix, prefix=True)
        root.auth.enable()

    with coord.connect(etcd.endpoint, namespace="shop/", user="guest", password="secret", timeout=PATIENCE) as guest:
        history = guest.history("public")
    assert len(history.tenures()) == 1
    with pytest.raises(UsageError, match=r"record-history.*permission to read the whole namespace"):
        history.select(since=0)

    options = (f"--endpoints={etcd.endpoint}", "--namespace=shop/", "--user=guest:secret")
    with subprocesses.coord(*options, "record-history") as refused:
        assert refused.wait_for_exit(PATIENCE) == 1
    assert "'shop/coord-history/'" in refused.text


def test_the_bundled_server_is_refused() -> None:
    with ServerProcess("bundled") as server:
        server.start()
        with subprocesses.coord(f"--endpoints={server.endpoint}", "record-history") as refused:
            assert refused.wait_for_exit(PATIENCE) == 2
    assert "records times itself" in refused.text
