"""The server as a command: flags, environment, exit codes, signals.

`fresh(*flags)` starts an empty server for one test and returns a raw gRPC connection to it.

`run(*flags, **environment)` starts the server, waits for it to exit, and returns its exit code and output.
"""

import re

import pytest

from coord.server.config.flags import find
from tests.conftest import make_server

pytestmark = pytest.mark.slow  # they start many servers


@pytest.fixture
def run(server_kind):
    """Runs the server command to completion and returns its exit code and output."""
    with make_server(server_kind) as server:

        def start(*flags: str, **environment: str) -> tuple[int, str]:
            server.env.update(environment)
            server.start(flags=flags, wait=False)
            assert server.process is not None
            return server.process.wait(20), server.log()

        yield start


def test_version(run):
    """Programs that parse the version expect etcd's wording, so the bundled server uses it too."""
    code, log = run("--version")
    assert code == 0
    assert log.startswith("etcd Version: 3.")


def test_the_bundled_server_knows_every_flag_in_the_help(run, server_kind):
    """Every flag in the help of the server under test, which may be etcd, is looked up among the bundled server's
    flags.
    """
    _, help_text = run("--help")
    names = re.findall(r"^  --([a-z0-9-]+)", help_text, re.MULTILINE)

    # The lower bound shows that the pattern still matches the help text.
    assert len(names) >= {"bundled": 80, "etcd34": 80}.get(server_kind, 101)
    assert [name for name in names if find(name) is None] == []


def test_unknown_flag_is_exit_code_2(run):
    code, _ = run("--no-such-flag=1")
    assert code == 2


def test_value_that_cannot_be_read_is_exit_code_2(run):
    code, _ = run("--max-txn-ops=many")
    assert code == 2


def test_extra_argument_is_exit_code_1(run):
    code, log = run("extra")
    assert code == 1
    assert re.search(r"extra\W+is not a valid flag", log)


def test_election_timeout_must_fit_the_heartbeat(run):
    code, log = run("--heartbeat-interval=500", "--election-timeout=1000")
    assert code == 1
    assert "--election-timeout[1000ms] should be at least as 5 times as --heartbeat-interval[500ms]" in log


def test_election_timeout_has_a_bound(run):
    code, log = run("--election-timeout=60000")
    assert code == 1
    assert "--election-timeout[60000ms] is too long, and should be set less than 50000ms" in log


def test_unknown_compaction_mode(run):
    code, log = run("--auto-compaction-mode=foo")
    assert code == 1
    assert "foo" in log


def test_variable_that_a_flag_shadows_is_fatal(run):
    """The same setting is given as a flag and as a variable. The server refuses to choose, and names the variable."""
    code, log = run("--max-txn-ops=5", ETCD_MAX_TXN_OPS="6")
    assert code == 1
    assert "ETCD_MAX_TXN_OPS" in log


def test_variable_is_used_where_no_flag_is(fresh):
    """The request limit is set only through the environment, and a put of twice that size shows that it applies."""
    wire = fresh(env={"ETCD_NAME": "default", "ETCD_MAX_REQUEST_BYTES": "1000"})
    with pytest.raises(Exception, match="request is too large"):
        wire.put(b"k", b"x" * 2000)


def test_port_in_use_is_exit_code_1(fresh, run):
    taken = fresh().server.endpoint
    code, log = run(f"--listen-client-urls={taken}")
    assert code == 1
    assert "address already in use" in log.lower()


@pytest.mark.parametrize("number", [15, 2], ids=["SIGTERM", "SIGINT"])
def test_signal_ends_the_process_by_that_signal(fresh, number):
    server = fresh().server
    server.signal(number)
    assert server.process is not None

    # Popen reports a process that a signal ended with the negated number of that signal.
    assert server.process.wait(20) == -number


def test_data_directory_belongs_to_one_server(fresh, server_kind):
    """A second server is started on the directory of a running one, and must not become ready within two seconds."""
    first = fresh().server
    with make_server(server_kind, data_dir=first.data_dir) as second:
        second.start(wait=False)
        # etcd waits for the lock and the others exit; neither may serve requests
        with pytest.raises(Exception, match=r"ended|does not answer"):
            second.wait_ready(2)
