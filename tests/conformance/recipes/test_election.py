"""Elections on every server: there is one leader, observers see it, and etcdctl can participate.

`client` and `other` are two clients in a namespace of the test's own, and stand for two processes. `in_thread(work)`
starts a thread and returns a function that waits for its result.

`observer.reported` lists the leader's value after each change in the election "cron", with None for no leader.
"""

import subprocess
import threading
from collections.abc import Callable, Iterator

import pytest

import coord
from coord._core.model import LeaseState
from coord.recipes._blocking.election.election import Election
from coord.recipes._blocking.election.leadership import Leadership
from tests.support.servers import ServerProcess
from tests.support.waiting import PATIENCE, in_thread, until


class Observer:
    """Collects an observer's notifications in a background thread."""

    def __init__(self, client: coord.Client) -> None:
        self.reported: list[str | None] = []
        self._thread = threading.Thread(target=self._observe, args=(client.election("cron"),))
        self._thread.start()

    def _observe(self, election: Election) -> None:
        try:
            for leader in election.observe():
                self.reported.append(None if leader is None else leader.text)
        except coord.ClosedError:
            return

    def end(self) -> None:
        self._thread.join(PATIENCE)
        assert not self._thread.is_alive()


@pytest.fixture
def observer(server: ServerProcess, prefix: bytes) -> Iterator[Observer]:
    with coord.connect(server.endpoint, namespace=prefix) as third:
        observer = Observer(third)
        until(lambda: observer.reported == [None], "the observer looks")
        yield observer
    observer.end()


def wait_for_candidates(election: Election, count: int) -> None:
    until(lambda: len(election.candidates()) == count, f"{count} candidates")


def test_leaders_follow_each_other_and_are_observed(
    client: coord.Client, other: coord.Client, observer: Observer
) -> None:
    """The first leader changes its value and resigns while a rival waits. The observer must see no gap
    between the two.
    """
    election = client.election("cron")
    rival = other.election("cron")

    with election.lead("a") as leader:
        assert leader.state is LeaseState.HELD
        leader.proclaim("a2")

        waiting = in_thread(lambda: rival.campaign("b", timeout=PATIENCE))
        wait_for_candidates(election, 2)
        found = rival.leader()
        assert found is not None
        assert found.text == "a2"
        assert found.term == leader.term

    successor = waiting()
    assert successor.term > leader.term

    assert rival.resign() is True
    until(lambda: observer.reported == [None, "a", "a2", "b", None], f"every leader is reported: {observer.reported}")
    assert client.election("cron").leader() is None


def test_closing_the_client_stops_a_leader_only_function(server: ServerProcess, prefix: bytes) -> None:
    """The function leads until `lost` is set. Closing the client must set it, and wait for the function to return."""
    reported = threading.Event()
    began = threading.Event()

    def work(leader: Leadership) -> None:
        began.set()
        if leader.lost.wait(PATIENCE):
            reported.set()

    with coord.connect(server.endpoint, namespace=prefix) as client:
        client.election("cron").leader_only(work).start()
        assert began.wait(PATIENCE)
    assert reported.is_set()


# --- together with etcdctl


def test_we_wait_for_etcdctl_and_see_it(
    client: coord.Client,
    observer: Observer,
    prefix: bytes,
    etcdctl: Callable[..., list[str]],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """`etcdctl elect` leads first, and our candidate takes over when it exits. It has no namespace, so it is given the
    full name.
    """
    name = (prefix + b"cron").decode()
    election = client.election("cron")
    with subprocess.Popen(etcdctl("elect", name, "theirs"), stdout=subprocess.PIPE, text=True) as command:
        try:
            assert command.stdout is not None
            assert command.stdout.readline().strip().startswith(name + "/")
            until(lambda: observer.reported == [None, "theirs"], "etcdctl leads")

            waiting = in_thread(lambda: election.campaign("ours", timeout=PATIENCE))
            wait_for_candidates(election, 2)

            command.terminate()
            leader = waiting()
            assert leader.state is LeaseState.HELD
            until(lambda: observer.reported[1:] == ["theirs", "ours"], "we lead")
            leader.resign()
        finally:
            command.kill()


def test_a_leader_only_function_interrupted_by_close_raises(server: ServerProcess, prefix: bytes) -> None:
    """Regression: the function returned early because `lost` was set, and the caller treated the result as complete."""
    with coord.connect(server.endpoint, namespace=prefix) as client:

        @client.election("cron").leader_only
        def work(leader: Leadership) -> str:
            client._backend._closing.fire()  # the first step of close(), while the lease is still held
            assert leader.lost.wait(PATIENCE)
            return "a part of it"

        with pytest.raises(coord.ClosedError):
            work()
