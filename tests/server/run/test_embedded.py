"""What the start of an in-process server leaves out."""

import logging
import ssl
import sys
from unittest import mock

import pytest

import coord
from tests.support.waiting import PATIENCE


def test_the_system_cas_are_not_loaded() -> None:
    with mock.patch.object(ssl.SSLContext, "load_default_certs") as load, coord.connect("memory://"):
        load.assert_not_called()


def test_the_private_socket_is_not_called_insecure(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.INFO, "coord"), coord.connect("memory://"):
        assert "ready to serve client requests" in caplog.text
        assert "insecurely" not in caplog.text


def test_the_file_limit_is_not_needed_to_accept_a_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    """Python cannot import `resource` if the connection has taken the application's last descriptor."""
    with coord.connect("memory://", timeout=PATIENCE) as client:
        monkeypatch.setitem(sys.modules, "resource", None)

        assert client.get("key") is None
