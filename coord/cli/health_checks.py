"""The health checks of ``coord register``. Each fails by raising an exception."""

from __future__ import annotations

import socket
import subprocess
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from urllib.parse import urlsplit

import click

from coord._system.processes import kill_tree
from coord.errors import CheckFailed


def health_check(http: str | None, tcp: str | None, command: str | None, timeout: float) -> Callable[[], None] | None:
    """Return the check that the options describe, or None if there is none."""
    if sum(each is not None for each in (http, tcp, command)) > 1:
        raise click.UsageError("give only one of --check-http, --check-tcp and --check-cmd")
    if http is not None:
        if not http.startswith(("http://", "https://")):
            raise click.BadParameter(f"{http!r} is not an http:// or https:// URL", param_hint="--check-http")
        return partial(_check_http, http, timeout)
    if tcp is not None:
        with suppress(ValueError):
            address = urlsplit(f"//{tcp}")
            if address.hostname and address.port:
                return partial(_check_tcp, address.hostname, address.port, timeout)
        raise click.BadParameter(f"{tcp!r} is not HOST:PORT", param_hint="--check-tcp")
    return None if command is None else partial(_check_command, command, timeout)


def _check_http(url: str, timeout: float) -> None:
    import httpx2

    # Without trust_env, so that HTTP_PROXY does not send the check elsewhere.
    with httpx2.stream("GET", url, timeout=timeout, trust_env=False) as response:
        if response.status_code >= 400:
            raise CheckFailed(f"{url} responded with status {response.status_code}")


def _check_tcp(host: str, port: int, timeout: float) -> None:
    socket.create_connection((host, port), timeout).close()


def _check_command(command: str, timeout: float) -> None:
    with subprocess.Popen(command, shell=True, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL) as shell:
        try:
            code = shell.wait(timeout)
        except subprocess.TimeoutExpired:
            kill_tree(shell.pid)
            raise
    if code:
        raise CheckFailed(f"the check command exited with code {code}")
