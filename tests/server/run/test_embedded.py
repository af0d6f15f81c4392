"""What the start of an in-process server leaves out."""

from __future__ import annotations

import logging
import ssl
from unittest import mock

import pytest

import coord


def test_the_system_cas_are_not_loaded() -> None:
    with mock.patch.object(ssl.SSLContext, "load_default_certs") as load, coord.connect("memory://"):
        load.assert_not_called()


def test_the_private_socket_is_not_called_insecure(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.INFO, "coord"), coord.connect("memory://"):
        assert "ready to serve client requests" in caplog.text
        assert "insecurely" not in caplog.text
