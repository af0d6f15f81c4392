"""`coord elect NAME [VALUE]` against the bundled server and etcd.

`elect(server, name, value)` starts that command as a process. It prints its key and its value once it leads. With `-l`
it only listens, and prints those of each leader. `wait_for(text)` waits for a line of output that contains the text.
"""

import json
import signal

import pytest

import coord as coord_client
from tests.e2e.support.subprocesses import Subprocess, coord
from tests.support.servers import ServerProcess
from tests.support.waiting import until

pytestmark = pytest.mark.process


def elect(server: ServerProcess, *arguments: str) -> Subprocess:
    return coord("--endpoints", server.endpoint, "elect", *arguments)


def test_one_leads_and_the_next_one_follows(server: ServerProcess, prefix: bytes) -> None:
    name = prefix.decode() + "turns"
    with elect(server, "-l", name) as listener, elect(server, name, "first") as first:
        first.wait_for("first")
        listener.wait_for("first")

        with elect(server, name, "second", "--ttl", "3") as second:
            with coord_client.connect(server.endpoint) as client:
                until(lambda: len(client.election(name).candidates()) == 2, "the second stands")
            assert second.printed_at("second") is None

            first.signal(signal.SIGTERM)

            # 143 is 128 + SIGTERM. The first candidate resigns as it exits.
            assert first.wait_for_exit() == 143, first.text
            second.wait_for("second")
            listener.wait_for("second")

            second.signal(signal.SIGINT)
            second.wait_for_exit()

        # The listener prints two lines for each leader: its key, which begins with the name, and its value.
        values = [line for _, line in listener.lines if not line.startswith(name)]
        assert values == ["first", "second"]


def test_a_timeout_exits_with_75_and_lost_leadership_with_76(server: ServerProcess, prefix: bytes) -> None:
    name = prefix.decode() + "busy"
    with elect(server, name, "first", "--ttl", "2") as first:  # it renews its lease every second
        first.wait_for("first")

        with elect(server, name, "second", "--timeout", "0.2") as second:
            assert second.wait_for_exit() == 75, second.text

        # Take the leadership away from the running command.
        with coord_client.connect(server.endpoint) as client:
            leader = client.election(name).leader()
            assert leader is not None
            client.lease.revoke(leader.lease)
        assert first.wait_for_exit() == 76, first.text


def test_listening_prints_json_and_refuses_a_value(server: ServerProcess, prefix: bytes) -> None:
    name = prefix.decode() + "json"
    with elect(server, "-l", name, "-w", "json") as listener:
        listener.wait_for("{")
        _time, first_line = listener.stdout.lines[0]
        assert json.loads(first_line) == {"kvs": [], "count": 0}

    with elect(server, "-l", name, "value") as wrong:
        # 2 is the exit code of a usage error.
        assert wrong.wait_for_exit() == 2
