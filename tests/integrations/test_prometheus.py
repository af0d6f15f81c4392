"""Prometheus metrics and target files.

The `registry` fixture is a Prometheus registry with coord's metrics installed.
"""

import asyncio
import json
import re
import threading

import httpx
import pytest
from prometheus_client import CollectorRegistry, make_asgi_app

import coord
from coord.errors import LeaseLost
from coord.integrations.prometheus import JobCollector, install, targets, write_targets
from coord.testing.server import FaultyServer
from tests.support.servers import ROOT
from tests.support.waiting import PATIENCE, until


@pytest.fixture
def registry():
    registry = CollectorRegistry()
    remove = install(registry)
    yield registry
    remove()


@pytest.fixture
def client(registry):
    with coord.connect("memory://") as client:
        yield client


def test_calls_are_counted_with_their_errors(client, registry):
    """Two puts succeed, and the third is refused because the lease 7 does not exist. All three are timed."""
    client.put("k", "v")
    client.put("k", "v")
    with pytest.raises(coord.RequestRefused):
        client.put("k", "v", lease=7)

    count = registry.get_sample_value
    assert count("coord_client_requests_total", {"method": "Put", "error": ""}) == 2
    assert count("coord_client_requests_total", {"method": "Put", "error": "LeaseNotFound"}) == 1
    assert count("coord_client_request_duration_seconds_count", {"method": "Put"}) == 3


def test_what_is_held_is_shown(client, registry):
    value = registry.get_sample_value
    with client.lock("a"), client.lock("b"), client.election("cron").lead():
        assert value("coord_locks_held", {"kind": "lock"}) == 2
        assert value("coord_is_leader", {"election": "cron"}) == 1

    assert value("coord_locks_held", {"kind": "lock"}) == 0
    assert value("coord_is_leader", {"election": "cron"}) == 0
    assert value("coord_lock_wait_seconds_count", {"kind": "lock"}) == 2


def test_losses_and_jobs_are_counted(client, registry):
    """One lock is lost because its key is deleted, and one job is completed."""
    with pytest.raises(coord.LockLost), client.lock("a") as held:
        client.delete(held.key)

    client.queue("mail").put("x")
    with client.queue("mail").take():
        pass

    value = registry.get_sample_value
    assert value("coord_locks_held", {"kind": "lock"}) == 0
    assert value("coord_locks_lost_total", {"kind": "lock", "cause": "revoked"}) == 1
    assert value("coord_job_duration_seconds_count", {"queue": "mail", "outcome": "done"}) == 1


def quoted_words(line_pattern):
    """Return the quoted words that follow a pattern, in the code that deals with leases and guards."""
    words = set()
    for folder in ("coord/_backend", "coord/_client", "recipes"):
        for path in (ROOT / folder).rglob("*.py"):
            for line in re.findall(f"(?:{line_pattern}).*", path.read_text(encoding="utf-8")):
                words.update(re.findall(r'"(\w+)"', line.lower()))
    return words


def test_every_kind_and_cause_of_loss_starts_at_zero(registry):
    """Otherwise an alert would miss the first loss. Add new ones to `GUARD_KINDS` and `LOSS_CAUSES`."""
    kinds = quoted_words(r" _kind\b.* = ")
    assigned_causes = quoted_words(r"\.(?:lose|lose_all|mark_lost)\(|\.(?:_loss_cause|gone) = ")
    documented_causes = set(re.findall(r'"(\w+)"', str(LeaseLost.__doc__)))
    harmless_causes = {"adopted", "closed", "forked", "idle", "insufficient", "withdrawn"}
    causes = (assigned_causes | documented_causes) - harmless_causes

    (lost,) = registry.restricted_registry(["coord_locks_lost_total"]).collect()
    counts = {(sample.labels["kind"], sample.labels["cause"]): sample.value for sample in lost.samples}
    assert counts == {(kind, cause): 0 for kind in kinds for cause in causes}


@pytest.mark.parametrize(
    ("address", "target"),
    [
        ("[::1]:80", "[::1]:80"),
        ("app:secret@shop:80", "shop:80"),
        ("amqp://app:a@/\nsecret@broker:5672/", "amqp://broker:5672/"),
        ("redis://cache:6379?password=secret", "redis://cache:6379"),
    ],
)
def test_targets_have_no_credentials(client, address, target):
    with client.register("shop", address):
        (group,) = targets(client.instances("shop"))

    assert group["targets"] == [target]
    assert "secret" not in json.dumps(group)


def test_the_file_follows_the_registry(tmp_path):
    """`write_targets` keeps a Prometheus target file up to date with the instances of "shop", and
    of no other service.
    """
    path = tmp_path / "targets.json"

    def addresses():
        return [group["targets"] for group in json.loads(path.read_text())]

    with coord.connect("memory://") as client, coord.use_as_default(client):
        writer = threading.Thread(target=write_targets, args=(path, "shop"))
        writer.start()
        until(path.exists, "the file, without any instance")
        assert addresses() == []

        with client.register("shop", "10.0.0.7:80", metadata={"version": "3"}), client.register("other", "10.0.0.8:80"):
            until(lambda: addresses() == [["10.0.0.7:80"]], "the instance")
            (group,) = json.loads(path.read_text())
            assert group["labels"]["__meta_coord_metadata_version"] == "3"

        until(lambda: addresses() == [], "the instance has left")

    # Closing the client has ended `write_targets`.
    writer.join(PATIENCE)
    assert not writer.is_alive()


def test_the_job_collector_reads_queues_and_periodic_jobs(client, registry):
    registry.register(JobCollector(queues=["mail", "mail"], periodic_jobs=["cleanup"], client=client))
    mail = client.queue("mail")
    mail.put_many(["a", "b", "c"])
    mail.take().nack(retry=False)

    def last_run(outcome):
        labels = {"name": "cleanup", "outcome": outcome}
        return registry.get_sample_value("coord_periodic_job_last_run_timestamp_seconds", labels)

    with client.every("50ms", name="cleanup").start(lambda: None):
        until(lambda: last_run("done"), "a run is reported")
    assert last_run("failed") == 0

    [jobs] = [metric for metric in registry.collect() if metric.name == "coord_queue_jobs"]
    counts = [(sample.labels["state"], sample.value) for sample in jobs.samples]
    assert counts == [("ready", 2), ("taken", 0), ("delayed", 0), ("dead", 1)]
    assert registry.get_sample_value("coord_job_collector_up") == 1

    client.close()
    assert registry.get_sample_value("coord_job_collector_up") == 0


def test_the_registry_knows_the_names_of_the_job_collector(client, registry):
    registry.register(JobCollector(queues=["mail"], client=client))
    assert [metric.name for metric in registry.restricted_registry(["coord_queue_jobs"]).collect()] == [
        "coord_queue_jobs"
    ]

    with pytest.raises(ValueError, match="coord_job_collector_up"):
        registry.register(JobCollector(client=client))


@pytest.mark.timeout(PATIENCE)
async def test_a_scrape_on_an_event_loop_does_not_wait_for_an_unreachable_server(monkeypatch):
    """A request never times out here, and the outage lasts until the scrapes have returned."""
    monkeypatch.setattr("coord.integrations.prometheus.OVERDUE_SECONDS", 0.2)
    registry = CollectorRegistry()
    transport = httpx.ASGITransport(make_asgi_app(registry))

    async def scrape_until(line):
        async with httpx.AsyncClient(transport=transport) as http:
            while True:
                response = await http.get("http://127.0.0.1/")
                if line in response.text:
                    return response.text
                await asyncio.sleep(0.02)

    with FaultyServer() as server, await asyncio.to_thread(coord.connect, server.url, timeout=None) as client:
        registry.register(JobCollector(queues=["mail"], client=client))
        await asyncio.to_thread(client.queue("mail").put, "hello")
        ready = 'coord_queue_jobs{queue="mail",state="ready"} 1.0'
        await scrape_until(ready)

        with server.partition():
            assert ready not in await scrape_until("coord_job_collector_up 0.0")
        assert ready in await scrape_until("coord_job_collector_up 1.0")
