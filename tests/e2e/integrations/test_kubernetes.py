"""Labeling the leader's pod. A small HTTPS server stands in for the Kubernetes API.

`cluster.start(pod)` runs a process that campaigns in the election "orders" with a TTL of 2 s, and labels its pod while
it leads. `cluster.wait_for_leader(*pods)` waits until exactly these pods have the label; without arguments, none.
"""

import json
import signal
import ssl
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import pytest

import coord
from coord.integrations import kubernetes
from tests.e2e.support.subprocesses import Subprocess, python
from tests.support.authority import Authority
from tests.support.servers import ServerProcess
from tests.support.waiting import until

PROGRAM = """
import pathlib
import sys

import coord
from coord.integrations import kubernetes
from tests.e2e.support import interruptible

kubernetes.SERVICE_ACCOUNT = pathlib.Path(sys.argv[1])
coord.exit_on_sigterm()
label = kubernetes.leader_label("coord.example/leader")
coord.election("orders", ttl=2).leader_only(label).start()
interruptible.sleep(600)
"""

PODS = "/api/v1/namespaces/shop/pods"


class Api(BaseHTTPRequestHandler):
    """Emulates Kubernetes for a service account that may list and patch pods."""

    labels: dict[str, dict[str, str]]

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        (selector,) = parse_qs(url.query)["labelSelector"]
        name, _, value = selector.partition("=")
        found = [pod for pod, labels in self.labels.items() if labels.get(name) == value]
        expected = url.path == PODS and "Content-Length" not in self.headers
        self.respond(expected, {"kind": "PodList", "items": [{"metadata": {"name": pod}} for pod in found]})

    def do_PATCH(self) -> None:
        patch = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        folder, _, pod = self.path.rpartition("/")
        known = folder == PODS and pod in self.labels

        if known and self.headers["Content-Type"] == "application/merge-patch+json":
            for name, value in patch["metadata"]["labels"].items():
                self.labels[pod].pop(name, None)
                if value is not None:
                    self.labels[pod][name] = value

        self.respond(known, {"kind": "Pod", "metadata": {"name": pod, "labels": self.labels.get(pod)}})

    def respond(self, known: bool, content: object) -> None:
        if self.headers["Authorization"] != "Bearer secret":
            self.send_response(401)
        else:
            self.send_response(200 if known else 404)
        self.end_headers()
        self.wfile.write(json.dumps(content).encode())

    def log_request(self, code: int | str = "-", size: int | str = "-") -> None:
        """Suppress request logging."""


class Cluster:
    """Two pods, and the API that they use."""

    def __init__(self, directory: Path, endpoint: str) -> None:
        authority = Authority(directory)
        self.service_account = directory
        for name, content in {"ca.crt": authority.ca.read_text(), "namespace": "shop", "token": "secret"}.items():
            (directory / name).write_text(content)

        self.labels: dict[str, dict[str, str]] = {"orders-a": {"app": "orders"}, "orders-b": {"app": "orders"}}
        self.api = ThreadingHTTPServer(("127.0.0.1", 0), type("Handler", (Api,), {"labels": self.labels}))
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        context.load_cert_chain(*authority.issue("api"))
        self.api.socket = context.wrap_socket(self.api.socket, server_side=True)

        self.environment = {
            "COORD_ENDPOINTS": endpoint,
            "KUBERNETES_SERVICE_HOST": "127.0.0.1",
            "KUBERNETES_SERVICE_PORT": str(self.api.server_port),
        }
        threading.Thread(target=self.api.serve_forever).start()

    def start(self, pod: str) -> Subprocess:
        return python(PROGRAM, str(self.service_account), environment={**self.environment, "HOSTNAME": pod})

    def wait_for_leader(self, *pods: str) -> None:
        """Wait until exactly these pods have the label."""
        label = {"coord.example/leader": "true"}

        def labeled() -> list[str]:
            return [pod for pod in self.labels if label.items() <= self.labels[pod].items()]

        until(lambda: labeled() == [*pods], str(pods))
        assert all(labels["app"] == "orders" for labels in self.labels.values())


@pytest.fixture
def cluster(endpoint: str, tmp_path: Path) -> Iterator[Cluster]:
    found = Cluster(tmp_path, endpoint)
    yield found
    found.api.shutdown()
    found.api.server_close()


def test_works(cluster: Cluster, client: coord.Client) -> None:
    """The leader's pod has the label. When the leader loses its lease, the label moves to the next one's pod."""
    with cluster.start("orders-a"):
        cluster.wait_for_leader("orders-a")
        with cluster.start("orders-b"):
            until(lambda: len(client.election("orders").candidates()) == 2, "both are candidates")

            leader = client.election("orders").leader()
            assert leader is not None
            client.lease.revoke(leader.lease)
            cluster.wait_for_leader("orders-b")


def test_holder_killed(cluster: Cluster, client: coord.Client) -> None:
    """The next leader removes the label from the pod of a killed one."""
    with cluster.start("orders-a") as first:
        cluster.wait_for_leader("orders-a")
        with cluster.start("orders-b"):
            first.kill()
            cluster.wait_for_leader("orders-b")


def test_a_late_list_of_pods_does_not_cost_the_successor_its_label(
    cluster: Cluster, client: coord.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(kubernetes, "SERVICE_ACCOUNT", cluster.service_account)
    for name, value in {**cluster.environment, "POD_NAME": "orders-a"}.items():
        monkeypatch.setenv(name, value)

    leader = client.election("orders").campaign()
    list_pods = Api.do_GET

    def list_after_a_handover(api: Api) -> None:
        leader.resign()
        cluster.labels["orders-b"]["coord.example/leader"] = "true"
        list_pods(api)

    monkeypatch.setattr(Api, "do_GET", list_after_a_handover)
    kubernetes.leader_label("coord.example/leader")(leader)

    cluster.wait_for_leader("orders-b")


def test_server_restarted(cluster: Cluster, server: ServerProcess) -> None:
    """The label is removed while no server can confirm the leader, and comes back afterwards."""
    with cluster.start("orders-a"):
        cluster.wait_for_leader("orders-a")

        server.kill()
        cluster.wait_for_leader()

        server.start()
        cluster.wait_for_leader("orders-a")


def test_clean_shutdown(cluster: Cluster, client: coord.Client) -> None:
    """After SIGTERM neither the label nor the candidate is left."""
    with cluster.start("orders-a") as leader:
        cluster.wait_for_leader("orders-a")

        leader.signal(signal.SIGTERM)
        assert leader.wait_for_exit() == 128 + signal.SIGTERM, leader.text

    assert cluster.labels["orders-a"] == {"app": "orders"}
    assert client.lease.list() == ()
