"""The command's redirected streams are UTF-8, whatever the system's encoding.

`run` starts the command with a default encoding that lacks the characters of `NAME`: the code page on Windows, and
ASCII on Linux. The server has a lock, a service and a setting with that name.
"""

import os
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import coord

NAME = "Büro用户"
LEGACY_LOCALE = {"LC_ALL": "C", "PYTHONCOERCECLOCALE": "0", "PYTHONUTF8": "0", "PYTHONIOENCODING": ""}


@pytest.fixture(scope="module")
def client() -> Iterator[coord.Client]:
    with coord.connect("memory://") as client:
        client.config("app").update({"name": NAME})
        with client.lock(NAME, ttl=600), client.register(NAME, "127.0.0.1:8000", ttl=600):
            yield client


def run(
    client: coord.Client, *words: str, io_encoding: str = "", stdout: int = subprocess.PIPE, **options: Any
) -> subprocess.CompletedProcess[bytes]:
    command = [sys.executable, "-m", "coord", "--endpoints", client.endpoints[0], "--command-timeout=60", *words]
    environment = {**os.environ, **LEGACY_LOCALE, "PYTHONIOENCODING": io_encoding}
    return subprocess.run(command, env=environment, stdout=stdout, stderr=subprocess.PIPE, check=False, **options)


@pytest.mark.parametrize("command", ["locks", "services", "list", "history", "config get app"])
def test_output_is_utf8(client: coord.Client, command: str) -> None:
    done = run(client, *command.split())
    assert done.returncode == 0, done.stderr
    assert NAME.encode() in done.stdout


def test_output_can_be_discarded(client: coord.Client) -> None:
    """Windows reports its null device as a terminal, but gives it the code page."""
    done = run(client, "locks", stdout=subprocess.DEVNULL)
    assert done.returncode == 0, done.stderr


def test_errors_are_utf8(client: coord.Client) -> None:
    """The message names the thread that holds the lock."""
    with ThreadPoolExecutor(thread_name_prefix=NAME) as pool:
        held = pool.submit(client.lock("busy", ttl=600).acquire).result()
        done = run(client, "lock", "--no-wait", "busy")
        held.release()

    assert NAME.encode() in done.stderr


@pytest.mark.parametrize(("setting", "encoding"), [("gb18030", "gb18030"), (":replace", "utf-8")])
def test_pythonioencoding_applies_if_it_names_an_encoding(client: coord.Client, setting: str, encoding: str) -> None:
    assert NAME.encode(encoding) in run(client, "locks", io_encoding=setting).stdout


def test_a_wrapped_command_keeps_its_encoding(client: coord.Client) -> None:
    command = [sys.executable, "-c", "import sys; print(sys.stdout.encoding)"]
    alone = subprocess.check_output(command, env={**os.environ, **LEGACY_LOCALE})
    assert run(client, "lock", "wrapper", "--", *command).stdout == alone


def test_a_piped_password_that_is_not_utf8_is_an_error(client: coord.Client) -> None:
    """In most locales of Linux, Python's error handler for standard input is `strict`."""
    done = run(client, "user", "add", "ana", io_encoding=":strict", input="Büro".encode("latin-1"))
    assert done.returncode == 1
    assert done.stderr.startswith(b"Error: 'utf-8' codec")


def test_a_password_is_read_as_utf8_from_a_pipe_and_from_a_file(tmp_path: Path) -> None:
    """The command creates the user, and a program then logs in with a password file."""
    file = tmp_path / "password"
    file.write_bytes(NAME.encode())
    program = (
        "import coord, pathlib, sys\n"
        "coord.connect(sys.argv[1], user='root', password=pathlib.Path(sys.argv[2]), timeout=60).get('key')"
    )

    with coord.connect("memory://", timeout=60) as client:
        done = run(client, "user", "add", "root", input=file.read_bytes())
        assert done.returncode == 0, done.stderr
        client.auth.add_role("root")
        client.auth.grant_role("root", "root")
        client.auth.enable()

        command = [sys.executable, "-c", program, client.endpoints[0], str(file)]
        subprocess.run(command, env={**os.environ, **LEGACY_LOCALE}, check=True)
