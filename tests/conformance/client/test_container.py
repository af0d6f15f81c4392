"""The fixtures that run a user's tests against etcd in a container. Skipped if no container engine is running."""

import os
import subprocess
import sys
from pathlib import Path
from unittest import mock

import coord
from tests.support.servers import ROOT


def test_a_lock_is_held_on_etcd_in_a_container(coord_etcd_client: coord.Client) -> None:
    """The fixture's client is also the default client, which `coord.lock` uses."""
    with coord.lock("stock") as held:
        assert held.fence > 0
        assert coord_etcd_client.lock("stock").acquire(blocking=False) is False


def test_a_service_is_found_on_etcd_in_a_container(coord_etcd_client: coord.Client) -> None:
    with coord.register("orders", "127.0.0.1:80"):
        assert [instance.address for instance in coord_etcd_client.instances("orders")] == ["127.0.0.1:80"]


def test_without_an_engine_the_tests_are_skipped_with_a_reason(tmp_path: Path) -> None:
    """A user's test, which would fail if it ran, is run with DOCKER_HOST pointing to a socket that does not exist."""
    (tmp_path / "test_app.py").write_text("def test_app(coord_etcd_client): assert False")
    environment = {**os.environ, "DOCKER_HOST": f"unix://{tmp_path}/missing.sock"}
    command = [sys.executable, "-m", "pytest", "-rs"]

    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout
    assert "coord_etcd needs a container engine" in done.stdout, done.stdout


def test_the_container_has_the_image_of_the_compose_file_and_can_be_configured() -> None:
    from coord.testing.containers import EtcdContainer  # slow to import

    with mock.patch("testcontainers.core.container.DockerClient"):
        container = EtcdContainer().with_env("ETCD_MAX_TXN_OPS", "1024")

    assert container.env.keys() >= {"ETCD_MAX_TXN_OPS", "ETCD_LISTEN_CLIENT_URLS"}
    assert f"image: {container.image}\n" in (ROOT / "deploy/etcd/compose.yaml").read_text(encoding="utf-8")
