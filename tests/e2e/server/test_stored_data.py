"""What a release has stored opens, whole, and can be worked with.

The release itself wrote the archives in `stored/`, by running `stored/write.py`, which says what they contain. So these
tests fail if a format changes in its writer and its reader together, which no other test notices.

The process that wrote the data never exited, so its locks, its registrations and one job are still held.
"""

import base64
import json
import re
import shutil
import subprocess
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

import pytest
from apscheduler.schedulers.background import BackgroundScheduler
from celery import Celery
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from pydantic import BaseModel

import coord
from coord.cli.secure_cluster.cluster_folder import ClusterFolder
from coord.errors import BarrierBroken, ConfigInvalid, PermissionDenied, QueueEmpty, UsageError
from coord.integrations import apscheduler, celery, opentelemetry
from coord.recipes.scheduling.every import JobRunner
from coord.server.storage.files import RealFiles
from coord.server.storage.lmdb_backend import LmdbBackend
from coord.types import Access, JobState, PartState, RunOutcome
from tests.conftest import make_server
from tests.e2e.server.recordings import PATIENCE, wait_until_recorded
from tests.e2e.support import subprocesses
from tests.server.storage.archives import unpack
from tests.support import golang
from tests.support.cli import CliResult, run_cli
from tests.support.servers import ETCD, ServerProcess
from tests.support.waiting import until

pytestmark = pytest.mark.process

ARCHIVES = sorted(Path(__file__).with_name("stored").glob("*.tar.gz"))
DAY = 86400
CENTURY = 100 * 365 * DAY
PAST = datetime(1980, 1, 1, tzinfo=UTC)
FUTURE = datetime(2120, 1, 1, tzinfo=UTC)
DEFAULTS = {"workers": 1, "country": "DE", "db": {"host": "localhost", "port": 5432}}
SETTINGS = {"workers": 8, "country": "007", "db": {"host": "db-1", "port": 5432}}


@dataclass
class Mail:
    to: str
    copies: int = 1


class Profile(BaseModel):
    name: str = ""
    email: str = ""


def release_of(archive: Path) -> str:
    return archive.name.removesuffix(".tar.gz")


since_2_0 = pytest.mark.parametrize("stored", ARCHIVES[1:], indirect=True, ids=release_of)
since_3_0 = pytest.mark.parametrize("stored", ARCHIVES[2:], indirect=True, ids=release_of)
on_one_server = pytest.mark.parametrize("server", ["stopped"], indirect=True)  # the other tests compare the servers


@pytest.fixture(params=ARCHIVES, ids=release_of)
def stored(request, tmp_path):
    directory = tmp_path / "stored"
    unpack(request.param, directory)
    yield directory
    shutil.rmtree(directory)  # the logs are preallocated, and pytest would keep them


@pytest.fixture(params=["killed", "stopped", "restored", "snapshot"])
def server(request, stored):
    data = stored / request.param
    if request.param == "snapshot":
        with subprocesses.coord("snapshot", "restore", f"{stored}/snapshot.db", f"--data-dir={data}") as restore:
            assert restore.wait_for_exit(PATIENCE) == 0

    with make_server("bundled", data_dir=data, flags=["--enable-v2"], probe=False) as server:
        yield server.start()


@pytest.fixture
def client(server):
    with coord.connect(server.endpoint, user="root", password="root's password", timeout=PATIENCE) as client:
        yield client


def test_the_killed_server_has_its_data_only_in_the_log(stored):
    """Otherwise, the other tests would not read the log's entries."""
    backend = LmdbBackend.open(RealFiles(), stored / "killed/member/db", map_size=1 << 20)
    applied_index, _ = backend.applied
    backend.close()
    assert applied_index <= 1


def test_keys_leases_and_users(server, client):
    assert {item.key: (item.value, item.version, item.mod_revision) for item in client.scan("plain/")} == {
        b"plain/a": (b"1", 1, 7),
        b"plain/b": (b"2", 1, 7),
        b"plain/leased": (b"yes", 1, 8),
        b"plain/text": ("grüße".encode(), 2, 3),
        b"plain/\xff\x00": (b"\x00\xfe", 1, 4),
    }

    assert client.lease.keep_alive_once(0x1234).ttl == 3600
    client.lease.revoke(0x1234)
    assert client.get("plain/leased") is None

    assert [(each.key, each.access) for each in client.auth.permissions("reader")] == [(b"plain/", Access.READ)]
    with coord.connect(server.endpoint, user="ada", password="ada's password", timeout=PATIENCE) as ada:
        assert ada.get("plain/a").text == "1"
        with pytest.raises(PermissionDenied):
            ada.put("plain/a", "3")

    login = {"Authorization": "Basic " + base64.b64encode(b"root:root's password").decode()}
    swap = urllib.request.Request(
        f"{server.endpoint}/v2/keys/site/name?prevValue=berlin", data=b"value=paris", headers=login, method="PUT"
    )
    with urllib.request.urlopen(swap, timeout=PATIENCE) as response:
        assert json.load(response)["prevNode"]["value"] == "berlin"


@pytest.mark.parametrize("server", ["killed", "stopped"], indirect=True)
def test_earlier_revisions_and_their_times(client):
    """A restored snapshot has neither."""
    assert client.get("plain/text", revision=2).text == "first"
    assert client.get("plain/deleted", revision=5).text == "gone"

    [tenure] = client.history("stock").tenures()
    assert tenure.acquired.server_time == pytest.approx(client.lock("stock").holder().owner.since, abs=1)


def test_jobs(client):
    queue = client.queue("jobs", dedup_window=CENTURY)
    [dead], [taken] = queue.dead(), queue.in_progress()
    assert (dead.value, dead.attempts, dead.reason) == (b"dead", 1, "no such customer")
    assert (taken.value, taken.attempts) == (b"taken", 1)

    waiting = {job.value: job for job in queue.waiting().jobs}
    assert [failure.error for failure in waiting[b"retried"].failures] == ["try again"]
    assert queue.put("again", unique_key="order/7", rerun=False) == waiting[b'{"order":7}'].id
    assert queue.put("again", dedup_key="request-1") == waiting[b"\x00bytes"].id

    def drain():
        jobs = []
        while queue.depth().ready:
            with queue.take(timeout=PATIENCE) as job:
                jobs.append((job.item, job.attempts))
        return jobs

    first_attempts = [{"order": 7}, b"\x00bytes", "first of two", "second of two", "due"]
    assert drain() == [("urgent", 1), ("retried", 2), *((item, 1) for item in first_attempts)]

    client.lease.revoke(taken.lease)
    with queue.take(timeout=PATIENCE) as job:
        assert (job.id, job.attempts) == (taken.id, 2)
    assert queue.revive(dead.id)
    assert drain() == [("dead", 1)]

    [delayed] = queue.delayed().jobs
    assert (delayed.value, delayed.state) == (b"delayed", JobState.DELAYED)
    assert delayed.due_at == pytest.approx(delayed.put_at + CENTURY, abs=1)
    assert queue.cancel(delayed.id)
    assert queue.depth().total == 0


def test_typed_paused_and_gated_queues(client):
    with client.queue("typed", model=Mail).take(timeout=PATIENCE) as job:
        assert job.item == Mail("ada", copies=2)

    paused, gated = client.queue("paused"), client.queue("gated", gate=coord.QueueGate(count=2))
    for queue in (paused, gated):
        with pytest.raises(QueueEmpty):
            queue.take(timeout=0)

    paused.resume()
    gated.put("two of two")
    for queue, item in [(paused, "held back"), (gated, "one of two")]:
        with queue.take(timeout=PATIENCE) as job:
            assert job.item == item


def test_runs(client):
    assert client.once("migrated").run(lambda: "again") == {"tables": 3}
    assert client.unique("mailed", period=CENTURY).run(lambda: "again") is None

    failed = client.once("failed")
    assert failed.status().error == "ZeroDivisionError: division by zero"
    assert failed.run(lambda: "repaired") == "repaired"
    assert failed.status().attempts == 2

    report = client.periodic_job("report")
    status = report.status()
    assert (status.paused, status.schedule) == (True, "1 s")
    assert [(run.outcome, run.by.host) for run in status.runs] == [
        (RunOutcome.FAILED, "host-1"),
        (RunOutcome.DONE, "host-1"),
    ]
    assert status.runs[0].due - status.runs[1].due == 1

    report.resume()
    with client.every(1, name="report").start(lambda: None):
        until(lambda: report.status().runs[0].outcome is RunOutcome.DONE, "a further run", seconds=PATIENCE)
    assert report.status(limit=100).runs[-2:] == status.runs


def test_counts_and_signals(client):
    assert client.counter("visits").add(2) == 42
    assert client.counter("quota", maximum=5, period=CENTURY).add() == 5
    mails = client.rate_limit("mails", 5, per=CENTURY)
    assert [mails.try_acquire(), mails.try_acquire()] == [True, False]

    assert (client.event("ready").is_set(), client.event("cleared").is_set()) == (True, False)
    assert client.latch("shards", 3).count_down() == 1
    assert client.latch("finished", 1).wait(0)

    with pytest.raises(BarrierBroken):
        client.barrier("broken", 2).wait(PATIENCE)
    with ThreadPoolExecutor() as threads:
        assert sorted(threads.map(client.barrier("passed", 2).wait, [PATIENCE] * 2)) == [0, 1]

    with client.topic("news").subscribe(from_revision=1) as news:
        client.topic("news").publish("three")
        assert [news.receive(timeout=PATIENCE).value for _ in range(3)] == [b"one", b"\xfftwo", b"three"]


def test_progress(client):
    status = client.progress("import").status()
    assert [(part.name, part.state, part.done, part.message or part.error) for part in status.parts] == [
        ("a", PartState.FINISHED, 10, "all rows"),
        ("b", PartState.FAILED, 0, "ZeroDivisionError: division by zero"),
    ]

    assert client.progress("crashed").status().state is PartState.RUNNING
    with client.progress("crashed", total=10, part="a") as retry:
        retry.report(10)
    assert client.progress("crashed").status().state is PartState.FINISHED


def test_settings_and_their_history(client):
    with client.config("app", defaults=DEFAULTS) as config:
        assert config.current == SETTINGS

        entries = sorted(config.history(), key=lambda entry: entry.revision)
        assert [(entry.author, entry.changed) for entry in entries] == [
            ("ada", ("country", "workers")),
            ("ada", ("country", "db/host", "workers")),
        ]

        assert config.rollback(entries[0].revision).new == DEFAULTS | {"workers": 4, "country": "NO"}
        assert len(config.history()) == 3


def test_owners_keep_what_they_hold_until_their_lease_ends(client):
    holder = client.lock("stock").holder()
    assert (holder.owner.host, holder.owner.label) == ("host-1", "nightly")
    assert client.election("scheduler").leader().value == b"node-1"

    locks = client.lock("stock"), client.rwlock("catalog").write(), client.semaphore("licenses", 3, weight=2)
    assert [lock.acquire(blocking=False) for lock in locks] == [False, False, False]
    for shared in (client.rwlock("catalog").read(), client.semaphore("licenses", 3)):
        assert shared.acquire(timeout=PATIENCE).release()

    client.lease.revoke(holder.lease)
    for lock in (*locks, client.election("scheduler").lead()):
        with lock as held:
            assert held.fence > holder.create_revision

    detached = client.lock("export").holder()
    with client.adopt(client.get("handover").text) as held:
        assert held.fence == detached.create_revision


def test_services_and_members(client):
    a, b = client.registered("api")
    assert (a.id, a.address, a.metadata, a.weight, a.zone) == ("a", "http://127.0.0.1:8001", {"v": "1"}, 2, "z")
    assert (a.drained, b.drained) == (False, True)

    [go], [traefik], [skydns] = (
        client.instances(service, layout=layout)
        for service, layout in [("rpc", "go"), ("web", "traefik"), ("dns", "skydns")]
    )
    assert (go.address, go.metadata) == ("127.0.0.1:8003", {"v": "1"})
    assert (traefik.address, skydns.address) == ("127.0.0.1:8004", "127.0.0.1:8005")

    assert [drain.reason for drain in client.drains("api").list()] == ["maintenance"]
    assert client.drains("api").remove("b")
    assert all(instance.available for instance in client.registered("api"))

    with client.party("workers") as party:
        assert [(member.id, member.metadata) for member in party.members] == [("worker-1", {"role": "indexer"})]


def for_port(port: int, cache_file: Path) -> Path:
    """Since 3.0.0, a cache file names its server. The writer's port may be in use now, so replace that number."""
    text = cache_file.read_text(encoding="utf-8")
    cache_file.write_text(re.sub(r'("endpoints": \[\s*"127\.0\.0\.1):\d+', rf"\1:{port}", text), encoding="utf-8")
    return cache_file


def test_cache_files_are_used_without_a_server(stored: Path, closed_port: int) -> None:
    settings, services = (for_port(closed_port, stored / name) for name in ("settings.json", "services.json"))
    with coord.connect(f"http://127.0.0.1:{closed_port}", timeout=0.5) as client:
        with client.config("app", defaults=DEFAULTS, cache_file=settings) as config:
            assert (config.current, config.stale) == (SETTINGS, True)
        with client.discover("api", cache_file=services) as view:
            assert [(each.id, each.drained) for each in view.registered] == [("a", False), ("b", True)]


@pytest.mark.real_etcd
def test_a_recorded_history_is_read_and_continued(stored):
    """Monday's events are in a page, and Tuesday's in the recent chunks. etcd has compacted all of them."""

    def holders():
        """Return the labels, with which the messages of the requests end."""
        return [tenure.requested.message.split()[-1].strip("()") for tenure in client.history("invoices").tenures()]

    data = stored / "etcd"
    restore = golang.program("etcdutl"), "snapshot", "restore", stored / "recorded.db", "--data-dir", data
    subprocess.run(restore, check=True, capture_output=True)

    with make_server(ETCD, data_dir=data) as etcd, coord.connect(etcd.start().endpoint, timeout=PATIENCE) as client:
        assert holders() == ["monday", "tuesday"]
        for tenure in client.history("invoices").tenures():
            assert 0.4 < tenure.ended.time - tenure.acquired.time < 2

        with subprocesses.coord(f"--endpoints={etcd.endpoint}", "record-history") as recorder:
            recorder.wait_for("Recording", PATIENCE)
            client.lock("invoices", label="wednesday").acquire().release()
            client.compact(wait_until_recorded(client))

        assert holders() == ["monday", "tuesday", "wednesday"]


# --- The formats that 2.0.0 has added


@since_2_0
def test_successors_and_named_arrivals(client):
    assert [client.latch("named", 3).arrive(name) for name in "ab"] == [2, 1]

    queue = client.queue("refreshes")
    [running] = queue.in_progress()
    client.lease.revoke(running.lease)
    for item in ("running", "successor"):
        with queue.take(timeout=PATIENCE) as job:
            assert job.item == item


@since_2_0
@on_one_server
def test_unset_fields_and_the_trace_of_a_job(client: coord.Client, request: pytest.FixtureRequest) -> None:
    with client.queue("profiles", model=Profile).take(timeout=PATIENCE) as job:
        assert job.item.model_dump(exclude_unset=True) == {"name": "ada"}

    opentelemetry.instrument(tracer_provider=TracerProvider())
    request.addfinalizer(opentelemetry.uninstrument)
    spans = []
    with client.queue("traced").consume(lambda _: spans.append(trace.get_current_span())).start():
        until(lambda: spans, "the job has run", seconds=PATIENCE)
    assert spans[0].get_span_context().trace_id == 0xC0FFEE


@since_2_0
@on_one_server
def test_a_run_that_was_due_during_a_pause_stays_skipped(client: coord.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """The pause has covered the first midnight. The second comes as soon as the job waits for it."""
    second_midnight = PAST.timestamp() + 2 * DAY
    now = second_midnight - 1

    async def sleep_until_midnight(runner: JobRunner, guard: object, _milliseconds: float, revision: int) -> None:
        nonlocal now
        now = second_midnight
        await sleep(runner, guard, 10, revision)

    sleep = JobRunner._sleep
    monkeypatch.setattr(JobRunner, "_sleep", sleep_until_midnight)
    monkeypatch.setattr(time, "time", lambda: now)

    nightly = client.every(DAY, name="nightly")
    with nightly.start(lambda: None):
        runs = until(nightly.history, "the job has run", seconds=PATIENCE)
    assert [run.due for run in runs] == [second_midnight]


@since_2_0
@on_one_server
def test_a_restart_does_not_prolong_the_period_of_a_unique_job(client: coord.Client) -> None:
    assert client.get("coord/unique/overdue/done")
    assert client.unique("overdue", period=3600).run(lambda: "again") == "again"


@since_2_0
@on_one_server
def test_the_window_of_a_rate_limit(client: coord.Client) -> None:
    """The bucket has gained a token since the three takes, but they are still in the window."""
    assert not client.rate_limit("exports", 3, per=CENTURY).try_acquire()
    assert client.rate_limit("exports", 3, per=CENTURY, burst=3).try_acquire()


@since_2_0
@on_one_server
def test_crashed_parts_and_their_cleanup(client: coord.Client) -> None:
    def parts(job: str) -> dict[str, PartState]:
        return {part.name: part.state for part in client.progress(job).status().parts}

    assert parts("abandoned") == {"a": PartState.VANISHED}
    assert parts("endless") == {"ended": PartState.FINISHED, "running": PartState.RUNNING}

    with client.progress("any other job", part="all"):
        pass
    assert parts("abandoned") == {}
    assert parts("endless") == {"running": PartState.RUNNING}


@since_2_0
@on_one_server
def test_the_scope_and_the_delayed_releases_of_an_owner(client: coord.Client) -> None:
    pinned = client.lock("pinned").holder()
    owner = client.lock("after").holder().owner
    assert owner.delayed == (pinned.key.decode().removeprefix("pinned/"),)
    assert owner.scope == pinned.owner.scope != ""


@since_2_0
@on_one_server
def test_the_secrets_types_and_export_of_a_stopped_application(
    stored: Path, server: ServerProcess, client: coord.Client, capsys: pytest.CaptureFixture[str]
) -> None:
    def config(*words: str) -> CliResult:
        patient = f"--endpoints={server.endpoint}", f"--command-timeout={PATIENCE}s"  # the server is still starting
        result = run_cli(capsys, *patient, "--user=root:root's password", "config", *words)
        assert result.code == 0, result.err
        return result

    # Only the last model says that this is text, and not a boolean.
    (stored / "norway.yaml").write_text("country: NO")
    config("apply", "vault", str(stored / "norway.yaml"))
    assert client.get("vault/country").text == "NO"

    config("apply", "vault", str(stored / "export.yaml"), "--prune")
    assert {item.key: item.text for item in client.scan("vault/")} == {
        b"vault/country": "SE",
        b"vault/password": "hunter2",
    }

    # The secret stays hidden even if the next model no longer declares it.
    client.delete("coord/config-schemas/vault%2F/last")
    assert "secrets are left out: password" in config("export", "vault").err


@since_2_0
@on_one_server
def test_the_requirements_of_a_running_application(client: coord.Client) -> None:
    with pytest.raises(ConfigInvalid, match="currency would be deleted, but is required"):
        client.config("shop").check({"currency": None})
    with pytest.raises(ConfigInvalid, match="port"):
        client.config("shop").check({"db/user": "shop"})


@since_2_0
@on_one_server
def test_a_standby_of_apscheduler_continues_with_the_recorded_times(client: coord.Client) -> None:
    with coord.use_as_default(client):
        scheduler = apscheduler.lead(BackgroundScheduler(timezone="UTC"), "jobs")
        scheduler.add_job(time.time, "interval", id="sync", name="sync", seconds=DAY)
        scheduler.start(paused=True)
        try:
            with client.election("jobs").lead():
                scheduler.resume()
                until(lambda: client.range("jobs/", prefix=True).count == 2, "it is a standby", seconds=PATIENCE)
            until(lambda: scheduler.get_job("sync").next_run_time == FUTURE, "it has the time", seconds=PATIENCE)
        finally:
            scheduler.shutdown()


@since_2_0
@on_one_server
def test_a_beat_does_not_catch_up_on_a_task_that_was_absent(client: coord.Client) -> None:
    """Both tasks were last sent in `PAST`, but the last beat lacked one of them."""
    app = Celery("shop", broker="memory://", set_as_current=False)
    app.conf.beat_schedule = {task: {"task": task, "schedule": DAY} for task in ("kept", "dropped")}

    with coord.use_as_default(client):
        beat = celery.Scheduler(app)
        until(lambda: beat.tick() > 0 and beat.schedule["kept"].total_run_count, "it has caught up", seconds=PATIENCE)
    assert beat.schedule["dropped"].total_run_count == 0


@since_2_0
def test_a_padded_entry_of_the_log(client: coord.Client) -> None:
    padded = client.get("padded")
    assert (padded.text, padded.version) == ("x" * 1000, 2)


@since_2_0
def test_the_copy_of_lost_settings_serves_as_a_cache_file(stored: Path, closed_port: int) -> None:
    copy = for_port(closed_port, stored / "emptied.json.previous")
    with (
        coord.connect(f"http://127.0.0.1:{closed_port}") as client,
        client.config("app", defaults=DEFAULTS, cache_file=copy, timeout=0.5) as config,
    ):
        assert config.current == SETTINGS


@since_2_0
def test_a_clusters_folder_knows_who_has_had_a_key(stored: Path) -> None:
    with pytest.raises(UsageError, match="shop has had another key"):
        ClusterFolder(stored / "cluster").refuse_second_key("shop")


# --- The formats that 3.0.0 has added


@since_3_0
@on_one_server
def test_shards_waiting_work_and_a_history_with_secrets(client: coord.Client) -> None:
    with client.discover("tenants") as view:
        assert view.pick(shard="acme", timeout=0).shards == (0, 1, 2, 3)

    [job] = client.queue("postponed").delayed().jobs
    assert job.postponed
    assert client.queue("batches").closed_gate() == coord.QueueGate(count=3)

    with client.party("guests") as party:
        assert [member.anonymous for member in party.members] == [True]

    [entry] = client.config("vault").history()
    assert (entry.texts, entry.secrets) == ({"country": "SE"}, ("password",))


@since_3_0
@pytest.mark.parametrize("server", ["restored"], indirect=True)
def test_a_restore_is_still_unfinished(client: coord.Client) -> None:
    assert any("coord snapshot finish" in finding.advice for finding in client.doctor())
