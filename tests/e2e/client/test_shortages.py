"""A shortage of threads or file descriptors ends nothing for good."""

import errno
import subprocess
import sys
import time

import pytest

import coord
from coord.errors import Unavailable
from tests.e2e.client import shortage_program
from tests.support.both_apis import APIS
from tests.support.shortages import SHORTAGES
from tests.support.waiting import PATIENCE

pytestmark = [pytest.mark.process, pytest.mark.linux]


@pytest.mark.parametrize("outage", [False, True], ids=["server up", "outage"])
@pytest.mark.parametrize("shortage", SHORTAGES)
@pytest.mark.parametrize("api", APIS)
def test_all_background_work_continues(fresh_server, tmp_path, pytestconfig, api, shortage, outage):
    """`shortage_program` starts every kind of background work, and then runs out of threads or descriptors.

    After the shortage, it asserts that each kind still works, and prints "working".
    """
    server = fresh_server()
    command = [sys.executable, "-m", shortage_program.__name__, server.endpoint, api, shortage, tmp_path]

    with subprocess.Popen(command, cwd=pytestconfig.rootpath, stdout=subprocess.PIPE, text=True) as program:
        try:
            assert program.stdout is not None
            assert program.stdout.readline() == "short\n"  # the shortage has begun

            if outage:
                server.kill()
                time.sleep(shortage_program.TTL)  # long enough for the clients to lose their leases
                server.start()

            # End the shortage.
            (tmp_path / "over").touch()
            assert program.communicate(timeout=5 * PATIENCE)[0] == "working\n"
        finally:
            program.kill()


FIRST_CALL = """
import coord, coord.errors
from tests.support.shortages import no_descriptors
client = coord.connect({arguments})
{imports}
with no_descriptors():
    try:
        client.get("key", timeout=0.3)
    except coord.errors.RequestError as error:
        print(error.retryable, error)
"""


@pytest.mark.parametrize(
    ("arguments", "imports"),
    [
        pytest.param("'http://127.0.0.1:1'", "", id="the import of tenacity"),
        pytest.param("", "import tenacity", id="the local server"),
        pytest.param("'https://127.0.0.1:1', tls=coord.Tls(ca='README.md')", "", id="a certificate"),
    ],
)
def test_a_file_that_cannot_be_opened_is_a_transient_error(monkeypatch, tmp_path, pytestconfig, arguments, imports):
    """A program makes its first call with no descriptors left. The row's ID names what needs a file at that moment."""
    monkeypatch.setenv("COORD_LOCAL", "1")
    monkeypatch.setenv("COORD_LOCAL_DIR", str(tmp_path / "local"))

    command = [sys.executable, "-c", FIRST_CALL.format(arguments=arguments, imports=imports)]
    output = subprocess.check_output(command, cwd=pytestconfig.rootpath, text=True, timeout=PATIENCE)

    assert output.startswith("True")  # the error is retryable
    assert "too many open files" in output.lower()


def test_a_password_that_cannot_be_read_for_now_is_not_a_wrong_one(endpoint):
    def read() -> str:
        raise OSError(errno.EMFILE, "Too many open files")

    with coord.connect(endpoint, user="a", password=read) as client, pytest.raises(Unavailable):
        client.get("key")
