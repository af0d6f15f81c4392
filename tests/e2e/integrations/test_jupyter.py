"""Cells that use coord in a real kernel, whose event loop runs while it executes them.

`notebook.run` executes a cell and asserts that it succeeds. `client` uses the same server from outside the kernel.
"""

import os
from collections.abc import Iterator
from typing import Any

import pytest
from jupyter_client.manager import start_new_kernel

import coord
from tests.support.keys import stored
from tests.support.servers import ServerProcess
from tests.support.waiting import until


class Notebook:
    """A notebook with its own kernel."""

    def __init__(self, endpoint: str) -> None:
        self.kernel, self.cells = start_new_kernel(env={**os.environ, "COORD_ENDPOINTS": endpoint})
        self.run("import coord")

    def run(self, code: str) -> None:
        """Run a cell and assert that it succeeds."""
        reply = self.reply(self.cells.execute(code))
        assert reply["status"] == "ok", "\n".join(reply["traceback"])

    def reply(self, request: str) -> dict[str, Any]:
        """Return the reply to a request, skipping late replies to earlier ones."""
        while (message := self.cells.get_shell_msg(timeout=60))["parent_header"]["msg_id"] != request:
            pass
        content: dict[str, Any] = message["content"]
        return content


@pytest.fixture
def notebook(endpoint: str) -> Iterator[Notebook]:
    found = Notebook(endpoint)
    yield found
    found.cells.stop_channels()
    found.kernel.shutdown_kernel(now=True)


def test_works(notebook: Notebook, client: coord.Client) -> None:
    """Blocking calls and `await` work in cells, and an interrupt aborts a waiting call."""
    notebook.run("with coord.lock('stock') as held: held.put('apples', '12')")
    notebook.run("async with coord.aio.lock('stock') as held: await held.put('pears', '5')")
    assert [item.text for item in stored(client)] == ["12", "5"]

    with client.lock("stock"):
        waiting = notebook.cells.execute("with coord.lock('stock'): pass")
        until(lambda: client.range("stock/", prefix=True, count_only=True).count == 2, "the cell waits for the lock")
        notebook.kernel.interrupt_kernel()
        assert notebook.reply(waiting)["ename"] == "KeyboardInterrupt"

    notebook.run("with coord.lock('stock', timeout=5): pass")


def test_a_waiting_cell_does_not_warn_about_the_event_loop(notebook: Notebook, client: coord.Client) -> None:
    notebook.run("import warnings; warnings.simplefilter('error', RuntimeWarning)")

    with client.lock("stock"):
        notebook.run("assert not coord.lock('stock').acquire(timeout=3)")


def test_holder_killed(notebook: Notebook, client: coord.Client) -> None:
    """A lock held by a cell is released when its kernel is killed."""
    notebook.run("held = coord.lock('stock', ttl=2).acquire()")
    assert client.lock("stock").acquire(blocking=False) is False

    notebook.kernel.shutdown_kernel(now=True)
    with client.lock("stock", timeout=30):
        pass


def test_server_restarted(notebook: Notebook, server: ServerProcess) -> None:
    """A lock that one cell has acquired survives a restart of the server, and the next cell writes with it."""
    notebook.run("held = coord.lock('stock').acquire()")

    server.kill()
    server.start()

    notebook.run("held.put('apples', '12', timeout=20)")


def test_clean_shutdown(notebook: Notebook, client: coord.Client) -> None:
    """Shutting down the kernel releases the locks that its cells hold."""
    notebook.run("held = coord.lock('stock', ttl=600).acquire()")
    notebook.run("other = await coord.aio.lock('apples', ttl=600).acquire()")

    notebook.kernel.shutdown_kernel()
    assert client.lease.list() == ()
