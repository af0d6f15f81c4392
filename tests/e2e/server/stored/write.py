"""Stores something with every recipe, and archives the files for `test_stored_data.py`.

Run it with the Python in which a release is installed, and with etcd on PATH:

    python -P tests/e2e/server/stored/write.py

It creates `<version>.tar.gz` next to this file. Never write the archive of a release again: a change that cannot read
it needs a migration. The archive contains:

    killed/         the data directory of a server that was killed before it had flushed its log
    stopped/        the same directory, after a restart and a clean stop
    snapshot.db     its snapshot
    restored/       the directory that this release restores from the snapshot
    settings.json   the cache file of a configuration
    services.json   the cache file of a service's instances
    recorded.db     a snapshot of an etcd on which `coord record-history` has run, and which was then compacted

Whatever expires by the wall clock lasts for `CENTURY`, so that the tests do not depend on the date.
"""

import os
import socket
import subprocess
import sys
import tarfile
import tempfile
import threading
import time
import urllib.request
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

import coord
from coord.types import Access

CENTURY = 100 * 365 * 86400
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

    queue.put({"order": 7}, unique_key="order/7")
    queue.put(b"\x00bytes", dedup_key="request-1")
    queue.put_many(["first of two", "second of two"])
    queue.put("urgent", priority=1)
    queue.put("delayed", delay=timedelta(seconds=CENTURY))
    queue.put("due", delay=0.001)

    client.queue("typed", model=Mail).put(Mail("ada", copies=2))
    client.queue("paused").put("held back")
    client.queue("paused").pause()
    client.queue("gated", gate=coord.QueueGate(count=2)).put("one of two")

    refreshes = client.queue("refreshes", ttl=TTL)
    refreshes.put("running", unique_key="index")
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
        while [run.outcome.value for run in schedule.history()] != ["failed", "done"]:
            time.sleep(0.01)
        client.periodic_job("report").pause()


def write_counts(client, other):
    # Clients that take turns leave pending changes beside the main key.
    for each in (client, other, client, other):
        each.counter("visits").add(10)
        each.rate_limit("mails", 5, per=CENTURY).acquire()
    client.counter("quota", maximum=5, period=CENTURY).add(4)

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
        while "db-1" not in (directory / "settings.json").read_text():
            time.sleep(0.01)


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
        alive = write_jobs(client), write_owners(client, directory)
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
        write_recording(directory)
        _alive = write_bundled(directory)
        with tarfile.open(Path(__file__).with_name(f"{coord.__version__}.tar.gz"), "x:gz") as archive:
            archive.add(directory, arcname=".", filter=anonymous)

    os._exit(0)  # the client of the killed server would try to release its locks


if __name__ == "__main__":
    main()
