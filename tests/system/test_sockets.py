"""Waiting for sockets behaves the same on every system.

`pair` is two connected sockets: ours, and the peer's. `poll` waits for the given milliseconds, and its result is true
if a registered socket is ready.
"""

import socket
import threading
from collections.abc import Iterator

import pytest

from coord._system import sockets


@pytest.fixture
def pair() -> Iterator[tuple[socket.socket, socket.socket]]:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.setblocking(False)
        yield ours, theirs


def test_a_shutdown_by_another_thread_ends_the_wait_for_a_silent_peer(pair):
    """The peer sends nothing, and a timer thread shuts our own socket down while we wait for data."""
    ours, _ = pair
    poll = sockets.new_poll()
    poll.register(ours, sockets.READABLE)
    assert not poll.poll(1)

    closing = threading.Timer(0.05, ours.shutdown, [socket.SHUT_RDWR])
    closing.start()

    # Wait for up to 20 seconds, in short polls: on Windows, a shutdown is noticed only when a poll ends.
    assert any(poll.poll(250) for _ in range(80))
    closing.join()


def test_a_hangup_is_noticed_without_reading(pair):
    """The peer closes its end.

    Once the poll reports that, the check must see it, although nothing has called `recv`.
    """
    ours, theirs = pair
    has_hung_up = sockets.hangup_check(ours)
    poll = sockets.new_poll()
    poll.register(ours, sockets.READABLE)
    assert not has_hung_up()

    theirs.close()
    assert poll.poll(20_000)
    assert has_hung_up()
