"""Without a server, `coord` commands report an error, even those that normally wait indefinitely.

`coord(…)` starts the command as a process, and `text` is all of its output. Nothing listens on 127.0.0.1:1. A usage
error exits with 2, and any other error with 1.
"""

import os
import signal
from pathlib import Path

import pytest

from tests.e2e.support.subprocesses import coord
from tests.support.tutorial import free_cluster_port

pytestmark = pytest.mark.process


@pytest.mark.parametrize(
    "arguments",
    [
        ("watch", "a"),
        ("lock", "a"),
        ("elect", "a"),
        ("elect", "-l", "a"),
        ("register", "a", "b:1"),
        ("services", "-f"),
    ],
    ids=" ".join,
)
def test_failed_connections_are_reported(arguments: tuple[str, ...]) -> None:
    with coord("--endpoints", "http://127.0.0.1:1", "--command-timeout", "0.5", *arguments) as process:
        assert process.wait_for_exit() == 1, process.text
        assert process.text.startswith("Error: ")
        assert process.text.endswith("cannot connect: Connection refused (127.0.0.1:1)")
        assert len(process.lines) == 1


def test_errors_of_the_file_system_are_reported_in_one_line(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with coord("cluster", "start", "--data-dir", str(tmp_path / "file" / "data")) as process:
        assert process.wait_for_exit() == 1
        assert process.text == f"Error: [Errno 20] Not a directory: '{tmp_path}/file/data'"


@pytest.mark.parametrize(
    ("arguments", "reported"),
    [
        (("watch", "a", "--", "reload"), "does not run commands"),
        (("get", "a", "--rev", "9223372036854775808"), "9223372036854775807"),
        (("put", "a", "b", "--lease", "10000000000000000"), "is not a lease id"),
        (("get", "a", "--command-timeout", "soon"), "'soon' is not a duration"),
        (("snapshot", "restore", "a", "--mark-compacted", "--bump-revision", "9" * 20), str(1 << 62)),
        (("member", "remove", "10000000000000000"), "is not a member id"),
    ],
)
def test_invalid_arguments_are_refused(arguments: tuple[str, ...], reported: str) -> None:
    with coord("--endpoints", "http://127.0.0.1:1", *arguments) as process:
        assert process.wait_for_exit() == 2, process.text
        assert reported in " ".join(process.text.split())
        assert "Traceback" not in process.text


def test_certificates_are_ignored_for_endpoints_without_tls() -> None:
    """Neither CA file exists. An http:// endpoint ignores it, but one without a scheme uses TLS, and has to read it."""
    with coord(
        "--endpoints", "http://127.0.0.1:1", "--command-timeout=500ms", "--cacert", "ca.pem", "get", "a"
    ) as process:
        assert process.wait_for_exit() == 1
        assert "Connection refused" in process.text

    with coord("--endpoints", "127.0.0.1:1", "--cacert", "none.pem", "get", "a") as process:
        assert process.wait_for_exit() == 2
        assert "cannot read 'none.pem'" in process.text


def test_cluster_start_reports_members_that_die() -> None:
    with coord("cluster", "start", "--size", "1", "--port", str(free_cluster_port())) as process:
        process.wait_for("export COORD_ENDPOINTS", 60)

        # The second line of the output describes the only member, and ends with its process ID.
        _time, member_line = process.stdout.lines[1]
        member_pid = int(member_line.split()[-1])

        os.kill(member_pid, signal.SIGKILL)

        assert process.wait_for_exit() == 1
        assert "member m0 was killed by signal 9" in process.text
