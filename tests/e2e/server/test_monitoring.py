"""Probes and metrics of a cluster, and the alert rules in deploy/.

`members` is a cluster of two, with backups and a peer certificate, so that the metrics for those exist too.
`fetch(address, path)` returns the status and the body of an HTTP response.
"""

from __future__ import annotations

import os
import re
import shutil
import socket
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
import yaml

import coord
from coord._wire.frames import PREFACE, SETTINGS
from tests.support.authority import Authority
from tests.support.plain_http import fetch
from tests.support.servers import ROOT, Port, ServerProcess, running_cluster
from tests.support.waiting import until

pytestmark = pytest.mark.process

ALERTS = ROOT / "deploy" / "alerts.yaml"


@pytest.fixture(scope="module")
def members(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[ServerProcess]]:
    home = tmp_path_factory.mktemp("monitoring")
    cert, key = Authority(home / "ca").issue("member")
    flags = [f"--backup-dir={home}/backups", f"--peer-cert-file={cert}", f"--peer-key-file={key}"]
    with running_cluster("bundled", 2, flags=flags) as started:
        yield started


def test_alerts_use_metrics_that_exist(members: list[ServerProcess]) -> None:
    """An alert rule with a misspelled metric or label would silently never fire."""
    with coord.connect(members[0].endpoint) as client:
        client.put("key", "value")

    # Wait for the metric about peers, which needs a first measurement.
    measured = re.compile(r"^etcd_network_peer_round_trip_time_seconds_count\{To=\S+ [1-9]", re.M)
    until(lambda: measured.search(fetch(members[0].target, "/metrics")[1]), "a round trip is measured")
    page = fetch(members[0].target, "/metrics")[1]

    # Each metric in a rule exists, and has the labels that the rule uses.
    for rule in yaml.safe_load(ALERTS.read_text())["groups"][0]["rules"]:
        labels = set(re.findall(r"\$labels\.(\w+)", str(rule)) + re.findall(r'(\w+)[=!]~?=?"', rule["expr"]))

        # Prometheus itself adds the metric "up" and the labels "job" and "instance".
        for name in set(re.findall(r"(\w+)\{", rule["expr"])) - {"up"}:
            sample = re.search(rf"^{name}[{{ ].*", page, re.M)
            assert sample, name
            assert labels - {"job", "instance"} <= set(re.findall(r'(\w+)="', sample[0])), name


def test_promtool_accepts_the_alerts_and_the_metrics(members: list[ServerProcess]) -> None:
    """Prometheus's own checker reads the alert rules and a member's /metrics page."""
    if shutil.which("promtool") is None:
        (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)("no promtool: apt-get install prometheus")

    subprocess.run(["promtool", "check", "rules", ALERTS], check=True, timeout=60)

    page = fetch(members[0].target, "/metrics")[1]
    done = subprocess.run(["promtool", "check", "metrics"], input=page, text=True, timeout=60, check=False)
    assert done.returncode in (0, 3)  # 3 means style warnings, which etcd's metric names cause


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
