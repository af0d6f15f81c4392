"""A registered application that is ended by a signal deregisters, without waiting for its lease to expire.

`command(…)` starts `coord`, and `python(…)` a program. The SERVES programs register an instance with a TTL of 60 s,
print "serving" and sleep. SERVES_UNTIL_SIGTERM registers nothing itself. It prints "serving N" at its start and "ending
N" on SIGTERM, where N is the number of instances, and exits with 7.
"""

import signal
import sys
import time

import pytest

import coord
from tests.e2e.support.subprocesses import coord as command
from tests.e2e.support.subprocesses import python
from tests.support.servers import ServerProcess
from tests.support.waiting import PATIENCE, until

SERVES = """
import os, sys
import coord
from tests.e2e.support import interruptible

os.environ["COORD_ENDPOINTS"], service = sys.argv[1:]

coord.exit_on_sigterm()
with coord.register(service, "127.0.0.1:80", ttl=60):
    print("serving", flush=True)
    interruptible.sleep(60)
"""

SERVES_ON_ASYNCIO = """
import asyncio, os, sys
import coord

os.environ["COORD_ENDPOINTS"], service = sys.argv[1:]

async def main():
    async with coord.aio.register(service, "127.0.0.1:80", ttl=60):
        print("serving", flush=True)
        await asyncio.sleep(60)

coord.exit_on_sigterm()
asyncio.run(main())
"""


@pytest.mark.parametrize("program", [SERVES, SERVES_ON_ASYNCIO], ids=["blocking", "asyncio"])
@pytest.mark.parametrize(("ending", "code"), [(signal.SIGTERM, 143), (signal.SIGINT, -signal.SIGINT)])
def test_a_signal_deregisters_the_application(
    server: ServerProcess, prefix: bytes, program: str, ending: signal.Signals, code: int
) -> None:
    service = f"orders {prefix.decode()} {ending} {hash(program)}"
    with (
        coord.connect(server.endpoint, timeout=PATIENCE) as client,
        python(program, server.endpoint, service) as process,
    ):
        process.wait_for("serving")
        until(lambda: len(client.instances(service)) == 1, "it is registered")

        process.signal(ending)
        assert process.wait_for_exit() == code, process.text
        assert client.instances(service) == ()


@pytest.mark.parametrize("ending", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
def test_the_register_command_takes_its_instance_out(
    server: ServerProcess, prefix: bytes, ending: signal.Signals
) -> None:
    service = f"{prefix.decode()} {ending}"
    with command("--endpoints", server.endpoint, "register", service, "10.0.0.7:80", "--ttl", "60") as process:
        process.wait_for("registered")

        process.signal(ending)
        assert process.wait_for_exit() == 0, process.text

    with coord.connect(server.endpoint, timeout=PATIENCE) as client:
        assert client.instances(service) == ()


SERVES_UNTIL_SIGTERM = """
import signal, sys
import coord
from tests.e2e.support import interruptible

endpoint, service = sys.argv[1:]
with coord.connect(endpoint, timeout=20) as client:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
    try:
        print("serving", len(client.instances(service)), flush=True)
        interruptible.sleep(600)
    finally:
        print("ending", len(client.instances(service)), flush=True)
"""


def test_an_instance_is_deregistered_before_its_command_is_signaled(server: ServerProcess, prefix: bytes) -> None:
    program = (sys.executable, "-c", SERVES_UNTIL_SIGTERM, server.endpoint, prefix.decode())
    with command("--endpoints", server.endpoint, "register", prefix.decode(), "10.0.0.7:80", "--", *program) as process:
        process.wait_for("serving 1")

        process.signal(signal.SIGTERM)
        assert process.wait_for_exit() == 7, process.text
        assert process.printed_at("ending 0"), process.text


def test_a_command_keeps_serving_while_clients_notice(server: ServerProcess, prefix: bytes) -> None:
    """With `--drain`, SIGTERM deregisters the instance immediately, but reaches the command only after the 1000 s."""
    program = (sys.executable, "-c", SERVES_UNTIL_SIGTERM, server.endpoint, prefix.decode())
    arguments = ("--endpoints", server.endpoint, "register", prefix.decode(), "10.0.0.7:80", "--drain", "1000")
    with command(*arguments, "--", *program) as process, coord.connect(server.endpoint, timeout=PATIENCE) as client:
        process.wait_for("serving 1")

        process.signal(signal.SIGTERM)
        until(lambda: client.instances(prefix.decode()) == (), "it is deregistered")
        time.sleep(1)  # a command that had been signaled would have printed its line by then
        assert not process.printed_at("ending")
