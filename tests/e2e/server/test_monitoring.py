"""Probes and metrics of a cluster, and the alert rules in deploy/.

`members` is a cluster of two, with backups and a peer certificate, so that the metrics for those exist too.
`fetch(address, path)` returns the status and the body of an HTTP response.
"""

import os
import re
import shutil
import socket
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import yaml

import coord
from coord._wire.frames import PREFACE, SETTINGS
from coord.errors import SpaceExceeded
from tests.conftest import make_server
from tests.support.authority import Authority
from tests.support.plain_http import fetch
from tests.support.servers import ROOT, Port, ServerProcess, running_cluster
from tests.support.waiting import PATIENCE, until

pytestmark = pytest.mark.process

ALERTS = ROOT / "deploy" / "alerts.yaml"
SNAPSHOT_LABELS = 'grpc_code="OK",grpc_method="Snapshot"'


@pytest.fixture(scope="module")
def members(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[ServerProcess]]:
    home = tmp_path_factory.mktemp("monitoring")
    cert, key = Authority(home / "ca").issue("member")
    flags = [f"--backup-dir={home}/backups", f"--peer-cert-file={cert}", f"--peer-key-file={key}"]
    with running_cluster("bundled", size=2, flags=flags) as started:
        yield started


def metrics_page(member: ServerProcess) -> str:
    _, page = fetch(member.target, "/metrics")
    return page


def has_measured_a_round_trip(member: ServerProcess) -> bool:
    """Return whether a line such as ``etcd_network_peer_round_trip_time_seconds_count{To="8e9e"} 3`` is above 0."""
    pattern = r"^etcd_network_peer_round_trip_time_seconds_count\{To=\S+ [1-9]"
    return re.search(pattern, metrics_page(member), re.M) is not None


def metrics_used_by(rule: dict[str, Any]) -> set[str]:
    """Return the names before a brace: coord_disk_full for ``coord_disk_full{job="coord"} == 1``."""
    return set(re.findall(r"(\w+)\{", rule["expr"]))


def labels_used_by(rule: dict[str, Any]) -> set[str]:
    """Return the labels that a rule shows, as in ``$labels.alarm``, or selects by, as in ``flag!~"crl"``."""
    shown = re.findall(r"\$labels\.(\w+)", str(rule))
    selected = re.findall(r'(\w+)[=!]~?=?"', rule["expr"])
    return {*shown, *selected}


def labels_of(metric: str, page: str) -> set[str] | None:
    """Return the labels in a metric's first line, such as ``name{alarm="NOSPACE"} 0``, or None if it has no line."""
    line = re.search(rf"^{metric}[{{ ].*", page, re.M)
    if line is None:
        return None
    return set(re.findall(r'(\w+)="', line[0]))


def test_alerts_use_metrics_that_exist(members: list[ServerProcess]) -> None:
    """An alert rule with a misspelled metric would never fire, and nothing would report that."""
    member = members[0]

    # Some metrics exist only after a first request, or a first measurement of a peer.
    with coord.connect(member.endpoint) as client:
        client.put("key", "value")
    until(lambda: has_measured_a_round_trip(member), "a round trip is measured")

    page = metrics_page(member)
    rules = yaml.safe_load(ALERTS.read_text())["groups"][0]["rules"]

    # Each metric in a rule exists, and has the labels that the rule uses.
    # Prometheus itself adds the metric "up" and the labels "job" and "instance".
    for rule in rules:
        for metric in metrics_used_by(rule) - {"up"}:
            labels = labels_of(metric, page)
            assert labels is not None, metric
            assert labels_used_by(rule) - {"job", "instance"} <= labels, metric


def require_promtool() -> None:
    if shutil.which("promtool") is None:
        missing = "no promtool: apt-get install prometheus"
        if os.environ.get("CI") == "true":
            pytest.fail(missing)
        pytest.skip(missing)


def test_promtool_accepts_the_alerts_and_the_metrics(members: list[ServerProcess]) -> None:
    """Prometheus's own checker reads the alert rules and a member's /metrics page."""
    require_promtool()
    subprocess.run(["promtool", "check", "rules", ALERTS], check=True, timeout=60)

    page = metrics_page(members[0])
    done = subprocess.run(["promtool", "check", "metrics"], input=page, text=True, timeout=60, check=False)
    assert done.returncode in (0, 3)  # 3 means style warnings, which etcd's metric names cause


def scraped_for_ten_minutes(page: str) -> list[dict[str, str]]:
    """Return a server's own metrics as constant series, in the format of promtool's tests."""
    samples = re.findall(r"^((?:etcd|coord)_\w+)(?:\{(.*)\})? (\S+)$", page, re.M)
    return [
        {"series": f'{name}{{job="coord",instance="a",{labels}}}', "values": f"{float(value):f}x10"}
        for name, labels, value in samples
    ]


def firing_test(page: str, alerts: list[str]) -> dict[str, Any]:
    """Return a test for promtool: with these metrics, exactly these of the alerts for etcd fire."""
    query = {
        "expr": 'count by (alertname) (ALERTS{alertname=~"CoordEtcd.*", alertstate="firing"})',
        "eval_time": "10m",
        "exp_samples": [{"labels": f'{{alertname="{name}"}}', "value": 1} for name in alerts],
    }
    return {"interval": "1m", "input_series": scraped_for_ten_minutes(page), "promql_expr_test": [query]}


def fill(client: coord.Client) -> None:
    for number in range(1000):
        client.put(f"filler/{number}", bytes(50_000))


@pytest.mark.parametrize(
    ("kind", "alerts"),
    [
        pytest.param("etcd37", ["CoordEtcdAlarm", "CoordEtcdFileNearlyFull"], marks=pytest.mark.real_etcd),
        ("bundled", []),
    ],
)
def test_the_alerts_for_etcd_fire_only_for_a_full_etcd(kind: str, alerts: list[str], tmp_path: Path) -> None:
    """The rules are evaluated on a real server's metrics, from before and after it has reached its quota."""
    require_promtool()
    with make_server(kind, flags=["--quota-backend-bytes=2000000"]) as server:
        healthy = metrics_page(server.start())
        with coord.connect(server.endpoint, timeout=PATIENCE) as client, pytest.raises(SpaceExceeded):
            fill(client)
        until(lambda: re.search(r'"NOSPACE".* 1$', metrics_page(server), re.M), "the alarm is raised")
        full = metrics_page(server)

    tests = [firing_test(healthy, []), firing_test(full, alerts)]
    file = tmp_path / "tests.yaml"
    file.write_text(yaml.safe_dump({"rule_files": [str(ALERTS)], "tests": tests}))
    subprocess.run(["promtool", "test", "rules", file], check=True, timeout=60)


def backup_test(values: str, *, fires: bool, bundled: bool = False) -> dict[str, Any]:
    """Return a test for promtool: whether the alert for backups fires after five hours with this count of snapshots."""
    labels = 'job="coord",instance="a"'
    series = [{"series": f"grpc_server_handled_total{{{labels},{SNAPSHOT_LABELS}}}", "values": values}]
    if bundled:
        series.append({"series": f"coord_disk_full{{{labels}}}", "values": "0x300"})

    query = {
        "expr": 'count(ALERTS{alertname="CoordEtcdBackupOverdue", alertstate="firing"})',
        "eval_time": "5h",
        "exp_samples": [{"labels": "{}", "value": 1}] if fires else [],
    }
    return {"interval": "1m", "input_series": series, "promql_expr_test": [query]}


def test_the_alert_for_backups_of_etcd_fires_after_three_hours(tmp_path: Path) -> None:
    """A value such as "1x59" is the count for 60 minutes, and "_x5" means that the member is down for five."""
    require_promtool()
    tests = [
        backup_test("0x300", fires=True),  # the timer was never installed
        backup_test("0x109 1x190", fires=True),
        backup_test("0x129 1x170", fires=False),
        backup_test("0x59 1x59 2x59 3x59 4x60", fires=False),
        backup_test("7x59 8x59 9x29 _x5 0x24 1x59 2x60", fires=False),  # a restart resets the count
        backup_test("0x300", fires=False, bundled=True),
    ]

    file = tmp_path / "tests.yaml"
    file.write_text(yaml.safe_dump({"rule_files": [str(ALERTS)], "tests": tests}))
    subprocess.run(["promtool", "test", "rules", file], check=True, timeout=60)


@pytest.mark.real_etcd
def test_etcd_counts_snapshots_from_its_start(tmp_path: Path) -> None:
    """Otherwise the alert for backups would not fire before the first one."""
    counter = rf"^grpc_server_handled_total{{{SNAPSHOT_LABELS},.*}} (\d+)$"
    with make_server("etcd37") as server:
        assert re.findall(counter, metrics_page(server.start()), re.M) == ["0"]

        with coord.connect(server.endpoint, timeout=PATIENCE) as client:
            client.maintenance.snapshot(tmp_path / "backup.db")
        until(lambda: re.findall(counter, metrics_page(server), re.M) == ["1"], "the snapshot is counted")


def test_a_member_that_starts_without_a_quorum_responds_only_to_probes(members: list[ServerProcess]) -> None:
    """Both members are killed, and only one restarts. Its probes respond on the metrics port and the client port."""
    first, second = members
    for member in members:
        member.kill()

    with closing(Port()) as port, ThreadPoolExecutor() as threads:
        metrics = f"127.0.0.1:{port.number}"
        first.start(flags=[*first.flags, f"--listen-metrics-urls=http://{metrics}"], wait=False)
        until(lambda: fetch(metrics, "/livez")[0] == 200, "the member is alive")

        # An HTTP read and a gRPC connection wait for as long as there is no quorum.
        read = threads.submit(fetch, first.target, "/v3/kv/range", '{"key": "AA==", "serializable": true}')
        with socket.create_connection(("127.0.0.1", first.ports[0].number), timeout=30) as grpc:
            grpc.sendall(PREFACE)
            settings = threads.submit(grpc.recv, 100)

            expected = {
                "/livez": 200,
                "/health?serializable=true": 200,
                "/metrics": 200,
                "/health": 503,
                "/readyz": 503,
            }
            for address in (metrics, first.target):
                assert {path: fetch(address, path)[0] for path in expected} == expected
            assert "\netcd_server_has_leader 0\n" in fetch(metrics, "/metrics")[1]
            assert read.done() is False
            assert settings.done() is False

            # With a quorum, both are answered. The fourth byte of an HTTP/2 frame is its type.
            second.start()
            assert read.result()[0] == 200
            assert settings.result()[3] == SETTINGS
        assert fetch(metrics, "/readyz")[0] == 200
