"""Stores something with every recipe, and archives the files for `test_stored_data.py`.

Run it with the Python in which a release and all its extras are installed, and with etcd on PATH:

    python -P tests/e2e/server/stored/write.py

It creates `<version>.tar.gz` next to this file. Never write the archive of a release again: a change that cannot read
it needs a migration. The archive contains:

    killed/         the data directory of a server that was killed before it had flushed its log
    stopped/        the same directory, after a restart and a clean stop
    snapshot.db     its snapshot
    restored/       the directory that this release restores from the snapshot
    settings.json   the cache file of a configuration
    emptied.json.previous
                    the copy of that file which a process keeps when its server has lost the values
    export.yaml     the export of a configuration that has a secret
    cluster/        the part of a cluster's folder that records who has had a key
    services.json   the cache file of a service's instances
    recorded.db     a snapshot of an etcd on which `coord record-history` has run, and which was then compacted

Whatever expires by the wall clock lasts for `CENTURY`, or is written with the clock set to the past, so that the tests
do not depend on the date.
"""

import os
import shutil
import socket
import subprocess
import sys
import tarfile
import tempfile
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest.mock import patch

from apscheduler.schedulers.background import BackgroundScheduler
from celery import Celery
from opentelemetry import trace
from pydantic import BaseModel, SecretStr
from pydantic_settings import BaseSettings

import coord
from coord.cli.secure_cluster.cluster_folder import ClusterFolder
from coord.integrations import apscheduler, celery, opentelemetry
from coord.types import Access

HOUR = 3600
DAY = 24 * HOUR
CENTURY = 100 * 365 * DAY
PAST = datetime(1980, 1, 1, tzinfo=UTC)
FUTURE = datetime(2120, 1, 1, tzinfo=UTC)
TTL = 3600  # a lease starts again with the server
COORD = sys.executable, "-P", "-m", "coord"

NEVER_FLUSH = """
import runpy
from coord.server.replica import flusher
flusher.FLUSH_SECONDS = 3600
runpy.run_module("coord.server", run_name="__main__")
"""


@dataclass
class Mail:
    to: str
    copies: int = 1


class Profile(BaseModel):
    name: str = ""
    email: str = ""


class Vault(BaseModel):
    country: str = "DE"
    password: SecretStr = SecretStr("")


class Database(BaseModel):
    host: str = "localhost"
    port: int = 5432
    user: str = "postgres"


class Shop(BaseSettings, env_prefix="SHOP_", env_nested_delimiter="__"):
    currency: str
    db: Database = Database(port=6432)


@contextmanager
def clock_at(seconds: float) -> Iterator[None]:
    """Stop this process's wall clock at some seconds after `PAST`."""
    with patch("time.time", lambda: PAST.timestamp() + seconds):
        yield


def wait_for(condition: Callable[[], object]) -> None:
    while not condition():
        time.sleep(0.01)


def write_keys(client, url):
    client.put("plain/text", "first")
    client.put("plain/text", "grüße")
    client.put(b"plain/\xff\x00", b"\x00\xfe")
    client.put("plain/deleted", "gone")
    client.delete("plain/deleted")
    client.txn().then(coord.ops.put("plain/a", "1"), coord.ops.put("plain/b", "2")).commit()
    client.put("plain/leased", "yes", lease=client.lease.grant(TTL, id=0x1234).id)

    request = urllib.request.Request(f"{url}/v2/keys/site/name", data=b"value=berlin", method="PUT")
    urllib.request.urlopen(request).close()


def write_jobs(client):
    queue = client.queue("jobs", ttl=TTL, dedup_window=CENTURY)
    queue.put("dead")
    queue.take().nack(reason="no such customer", retry=False)
    queue.put("taken")
    taken = queue.take()
    queue.put("retried")
    queue.take().nack(reason="try again", delay=0)

    queue.put({"order": 7}, unique_key="order/7", rerun=False)
    queue.put(b"\x00bytes", dedup_key="request-1")
    queue.put_many(["first of two", "second of two"])
    queue.put("urgent", priority=1)
    queue.put("delayed", delay=timedelta(seconds=CENTURY))
    queue.put("due", delay=0.001)

    client.queue("typed", model=Mail).put(Mail("ada", copies=2))
    client.queue("profiles", model=Profile).put(Profile(name="ada"))
    client.queue("paused").put("held back")
    client.queue("paused").pause()
    client.queue("gated", gate=coord.QueueGate(count=2)).put("one of two")

    opentelemetry.instrument()
    with trace.use_span(trace.NonRecordingSpan(trace.SpanContext(trace_id=0xC0FFEE, span_id=7, is_remote=False))):
        client.queue("traced").put("in a trace")
    opentelemetry.uninstrument()

    refreshes = client.queue("refreshes", ttl=TTL)
    refreshes.put("running", unique_key="index", rerun=False)
    running = refreshes.take()
    refreshes.put("successor", unique_key="index", rerun=True)
    return taken, running


def write_runs(client):
    client.once("migrated").run(lambda: {"tables": 3})
    with suppress(ZeroDivisionError):
        client.once("failed").run(lambda: 1 / 0)
    client.unique("mailed", period=CENTURY).run(lambda: None)

    outcomes = iter([1, 0])
    schedule = client.every(1, name="report")
    with schedule.start(lambda: 1 / next(outcomes)):
        wait_for(lambda: [run.outcome.value for run in schedule.history()] == ["failed", "done"])
        client.periodic_job("report").pause()

    # The nightly job is paused at noon, and resumed at noon on the next day.
    nightly = client.periodic_job("nightly")
    with clock_at(12 * HOUR):
        client.unique("overdue", period=TTL).run(lambda: None)
        with client.every(DAY, name="nightly").start(lambda: None):
            wait_for(lambda: nightly.status().schedule)
            nightly.pause()
    with clock_at(36 * HOUR):
        nightly.resume()


def write_counts(client, other):
    # Clients that take turns leave pending changes beside the main key.
    for each in (client, other, client, other):
        each.counter("visits").add(10)
        each.rate_limit("mails", 5, per=CENTURY).acquire()
    client.counter("quota", maximum=5, period=CENTURY).add(4)

    # Two of these takes end up in the window, and the last stays pending.
    with clock_at(0):
        for caller in (client, other, client):
            caller.rate_limit("exports", 3, per=CENTURY).acquire()

    client.event("ready").set()
    client.event("cleared").set()
    client.event("cleared").clear()
    client.latch("shards", 3).count_down()
    client.latch("finished", 1).count_down()
    client.latch("named", 3).arrive("a")

    party = threading.Thread(target=client.barrier("passed", 2).wait)
    party.start()
    client.barrier("passed", 2).wait()
    party.join()
    client.barrier("broken", 2).abort()

    for message in ("one", b"\xfftwo"):
        client.topic("news").publish(message)

    with client.progress("import", total=10, part="a") as part:
        part.report(10, "all rows")
    with suppress(ZeroDivisionError), client.progress("import", total=10, part="b") as part:
        part.report(4 / 0)


def write_settings(client, directory):
    defaults = {"workers": 1, "country": "DE", "db": {"host": "localhost", "port": 5432}}
    with client.config("app", defaults=defaults, cache_file=directory / "settings.json", author="ada") as config:
        config.update({"workers": 4, "country": "NO"})
        config.update({"workers": 8, "country": "007", "db/host": "db-1"})
        wait_for(lambda: "db-1" in (directory / "settings.json").read_text())

    emptied = shutil.copy(directory / "settings.json", directory / "emptied.json")
    with coord.connect("memory://") as empty, empty.config("app", defaults=defaults, cache_file=emptied):
        wait_for((directory / "emptied.json.previous").exists)
    emptied.unlink()


def write_schemas(client: coord.Client, url: str, directory: Path) -> object:
    """Publish the models of an application that has stopped, and of one that runs. Return the latter's settings."""
    with client.config("vault", Vault) as vault:
        vault.update({"country": "SE", "password": "hunter2"})
        wait_for(lambda: client.get("coord/config-schemas/vault%2F/last"))
    export = subprocess.check_output([*COORD, f"--endpoints={url}", "config", "export", "vault"])
    (directory / "export.yaml").write_bytes(export)

    client.put("shop/currency", "EUR")
    with patch.dict(os.environ, SHOP_DB__HOST="db-1"), patch("coord.recipes.config.reports.TTL", TTL):
        shop = client.config("shop", Shop).open()
        wait_for(lambda: client.get("coord/config-schemas/shop%2F/last"))
        wait_for(lambda: client.range("coord/config-status/shop%2F/", prefix=True).items)
    return shop


def write_old_progress(client: coord.Client, url: str) -> object:
    """Leave two jobs whose cleanup is due. Whoever starts a part cleans up, so no part may start after these."""

    def clean_up(hours: float) -> None:
        with clock_at(hours * HOUR), client.progress("cleaner", part="a"):
            pass

    # This job never ends, so the deletion of its first part is postponed until that is a week old.
    with clock_at(0):
        with client.progress("endless", part="ended"):
            pass
        endless = client.progress("endless", part="running", ttl=TTL).begin()
    for hours in (1, 2, 4, 8, 16, 32, 64):
        clean_up(hours * 1.01)

    # The only worker of this job crashes, and the last cleanup finds the job idle.
    with clock_at(65 * HOUR), coord.connect(url) as worker:
        _crashed = worker.progress("abandoned", part="a").begin()
        client.lease.revoke(client.range("coord/progress/abandoned/live/", prefix=True).first.lease)
    clean_up(128 * 1.01)
    return endless


def write_schedulers(url: str) -> None:
    with coord.connect(url) as client, coord.use_as_default(client):
        scheduler = apscheduler.lead(BackgroundScheduler(timezone="UTC"), "jobs")
        scheduler.add_job(time.time, "interval", id="sync", name="sync", seconds=DAY, next_run_time=FUTURE)
        scheduler.add_job(time.time, id="one-off", misfire_grace_time=None)
        scheduler.start()
        wait_for(lambda: len(scheduler.get_jobs()) == 1)
        scheduler.shutdown()

    # The second release of this application lacks a task.
    for tasks in (["kept", "dropped"], ["kept"]):
        app = Celery("shop", broker="memory://", set_as_current=False)
        app.conf.beat_schedule = {task: {"task": task, "schedule": CENTURY, "last_run_at": PAST} for task in tasks}
        with coord.connect(url) as client, coord.use_as_default(client):
            beat = celery.Scheduler(app)
            wait_for(beat.tick)


def write_cluster_folder(directory: Path) -> None:
    """Keep only the names, because the rest of such a folder has private keys."""
    with tempfile.TemporaryDirectory() as name:
        subprocess.run([*COORD, "cluster", "init", name, "a=127.0.0.1:2379", "b=127.0.0.1:3379"], check=True)
        folder = ClusterFolder.open(Path(name))
        folder.write_user("shop", ["https://127.0.0.1:2379"], "shop/")
        folder.record_applications()
        shutil.copytree(folder.path / "ca/issued", directory / "cluster/ca/issued")


def write_owners(client, directory):
    """Return what holds something, as a process does when it crashes."""
    details = {"metadata": {"v": "1"}, "weight": 2, "zone": "z"}
    owners = [
        client.lock("stock", ttl=TTL, label="nightly").acquire(),
        client.rwlock("catalog", ttl=TTL).read().acquire(),
        client.semaphore("licenses", 3, weight=2, ttl=TTL).acquire(),
        client.election("scheduler", ttl=TTL).campaign("node-1"),
        client.progress("crashed", total=10, part="a", ttl=TTL).begin(),
        client.party("workers").join({"role": "indexer"}, id="worker-1", ttl=TTL).open(),
        client.register("api", "http://127.0.0.1:8001", id="a", **details, ttl=TTL).open(),
        client.register("api", "http://127.0.0.1:8002", id="b", ttl=TTL).open(),
        client.register("rpc", "127.0.0.1:8003", id="c", metadata={"v": "1"}, layout="go", ttl=TTL).open(),
        client.register("web", "http://127.0.0.1:8004", id="4", layout="traefik", ttl=TTL).open(),
        client.register("dns", "127.0.0.1:8005", id="e", layout="skydns", ttl=TTL).open(),
    ]
    client.drains("api").add("b", reason="maintenance")
    client.discover("api", cache_file=directory / "services.json").open().close()
    client.put("handover", client.lock("export").acquire().detach(ttl=TTL))
    return owners


def write_shards(client: coord.Client) -> object:
    """Return an instance that has announced all of its shards."""
    owner = client.register("tenants", "http://127.0.0.1:8006", id="f", shards=4, ttl=TTL).open()
    wait_for(lambda: [each.shards for each in client.instances("tenants")] == [(0, 1, 2, 3)])
    return owner


def write_waiting(client: coord.Client) -> object:
    """Leave a postponed job, and a consumer behind a closed gate. Return a member of a party that has no ID."""
    postponed = client.queue("postponed")
    postponed.put("later")
    postponed.take().postpone(timedelta(seconds=CENTURY))

    batches = client.queue("batches", gate=coord.QueueGate(count=3), ttl=TTL)
    threading.Thread(target=batches.take, daemon=True).start()
    wait_for(batches.closed_gate)
    return client.party("guests").join(ttl=TTL).open()


def write_delayed_release(client: coord.Client) -> object:
    """Release a lock under which a function still runs, and return another lock that was acquired after that."""
    started = threading.Event()

    def never_return() -> None:
        started.set()
        threading.Event().wait()

    held = client.lock("pinned", ttl=TTL).acquire()
    threading.Thread(target=held.to_thread, args=[never_return], daemon=True).start()
    started.wait()
    held.release()
    return client.lock("after", ttl=TTL).acquire()


def write_padded_entry(client: coord.Client) -> None:
    """The server pads the log entry of a write that keeps a value."""
    client.put("padded", "x" * 1000)
    client.txn().then(coord.ops.Put(b"padded", ignore_value=True)).commit()


def write_users(client):
    client.auth.add_role("reader")
    client.auth.grant("reader", "plain/", prefix=True, access=Access.READ)
    client.auth.add_user("ada", "ada's password")
    client.auth.grant_role("ada", "reader")
    client.auth.add_user("root", "root's password")
    client.auth.grant_role("root", "root")
    client.auth.enable()


def free_url():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"http://127.0.0.1:{listener.getsockname()[1]}"


@contextmanager
def running(*command):
    with subprocess.Popen(command) as process:
        try:
            yield process
        finally:
            process.terminate()


def write_bundled(directory):
    url = free_url()
    flags = f"--listen-client-urls={url}", f"--advertise-client-urls={url}", "--enable-v2"

    with running(sys.executable, "-Pc", NEVER_FLUSH, f"--data-dir={directory}/killed", *flags) as server:
        client = coord.connect(url, timeout=30)
        client.get("ready?")
        write_keys(client, url)
        write_runs(client)
        with coord.connect(url) as other:
            write_counts(client, other)
        write_settings(client, directory)
        write_schedulers(url)
        write_padded_entry(client)
        alive = [
            write_schemas(client, url, directory),
            write_jobs(client),
            write_owners(client, directory),
            write_shards(client),
            write_waiting(client),
            write_delayed_release(client),
            write_old_progress(client, url),
        ]
        write_users(client)
        server.kill()

    subprocess.run(["cp", "-a", directory / "killed", directory / "stopped"], check=True)
    url = free_url()  # where the first client, which still holds its locks, cannot release them
    flags = f"--listen-client-urls={url}", f"--advertise-client-urls={url}", "--enable-v2"
    with (
        running(*COORD, "server", f"--data-dir={directory}/stopped", *flags),
        coord.connect(url, user="root", password="root's password", timeout=30) as root,
    ):
        root.get("ready?")
        root.maintenance.snapshot(directory / "snapshot.db")

    subprocess.run(
        [*COORD, "snapshot", "restore", directory / "snapshot.db", f"--data-dir={directory}/restored"], check=True
    )
    return alive


def write_recording(directory):
    url, peer_url = free_url(), free_url()
    flags = f"--listen-client-urls={url}", f"--advertise-client-urls={url}", f"--listen-peer-urls={peer_url}"
    with (
        tempfile.TemporaryDirectory() as data,
        running("etcd", f"--data-dir={data}", "--log-level=error", *flags),
        coord.connect(url, timeout=30) as client,
    ):
        client.get("ready?")

        # A recorder merges the recent chunks of its predecessor into a page.
        for label in ("monday", "tuesday"):
            with running(*COORD, f"--endpoints={url}", "record-history"):
                time.sleep(3)
                with client.lock("invoices", label=label):
                    time.sleep(0.5)
                time.sleep(3)

        client.compact(client.put("last", "").header.revision, physical=True)
        client.maintenance.snapshot(directory / "recorded.db")


def anonymous(member):
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    return member


def main():
    socket.gethostname = lambda: "host-1"
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        write_cluster_folder(directory)
        write_recording(directory)
        _alive = write_bundled(directory)
        with tarfile.open(Path(__file__).with_name(f"{coord.__version__}.tar.gz"), "x:gz") as archive:
            archive.add(directory, arcname=".", filter=anonymous)

    os._exit(0)  # the client of the killed server would try to release its locks


if __name__ == "__main__":
    main()
