"""Stages an incident in the running shop. Then runs the command in its arguments, such as the console."""

import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack

import coord

QUESTIONS = """\
{alert}: ALERT: invoices are late. Find out what happened:
  1. Who held the lock "invoices" at {stuck}, for how long, and who was waiting?
  2. When did "billing-leader" change, and which instances left around that time?
  3. Why did a job in "orders" fail, on which worker, and with what payload?
  4. What changed in the ten minutes before the alert, and who changed it?
  5. Which processes have the new configuration, and which rejected it?"""


def start(stack: ExitStack, *command: str) -> subprocess.Popen[bytes]:
    """Start a process that ends with this one."""
    process = stack.enter_context(subprocess.Popen(command))
    stack.callback(process.send_signal, signal.SIGCONT)
    stack.callback(process.terminate)
    return process


def wait_until(condition: Callable[[], object]) -> None:
    """Poll a condition for up to a minute."""
    deadline = time.monotonic() + 60
    while not condition():
        if time.monotonic() > deadline:
            sys.exit("the incident could not be staged; are the workers running?")
        time.sleep(0.05)


def holds_invoices(pid: int) -> bool:
    """Return whether a process holds the lock while another one waits."""
    locks = coord.default_client().lock_graph("invoices").locks
    for lock in locks:
        if lock.holders[0].owner.pid == pid and len(lock.contenders) > 1:
            return True
    return False


def stage(stack: ExitStack) -> None:
    """Place a bad order, change a setting, and let the leader hang and die while it holds a lock."""
    # Workers cannot parse an item name that contains a space, so this order becomes a dead job.
    coord.queue("orders").put(f"{coord.counter('orders').add()} gift card 100")

    # The first instance starts alone, so that it is elected.
    coord.event("invoices-written").clear()
    election = coord.election("billing-leader")
    leader = start(stack, sys.executable, "billing.py", "billing-1", "127.0.0.1:9001")
    wait_until(election.leader)
    for number in (2, 3):
        start(stack, sys.executable, "billing.py", f"billing-{number}", f"127.0.0.1:900{number}")
    wait_until(lambda: len(election.candidates()) == 3 and coord.queue("orders").dead())

    # The billing service accepts a discount of at most 50, so it rejects this one.
    coord.config("/shop/", author="ann").update_stored({"discount": "60"})
    time.sleep(3)

    # The leader hangs while it holds the lock, and then dies.
    wait_until(lambda: holds_invoices(leader.pid))
    leader.send_signal(signal.SIGSTOP)
    time.sleep(4)
    stuck = time.strftime("%H:%M:%S")
    time.sleep(3)
    leader.kill()
    wait_until(lambda: len(election.candidates()) == 2)
    time.sleep(3)

    coord.event("invoices-written").set()  # further turns would push the incident out of the timeline
    print(QUESTIONS.format(stuck=stuck, alert=time.strftime("%H:%M:%S")), flush=True)


coord.exit_on_sigterm()
print("staging an incident, which takes about half a minute", flush=True)
with ExitStack() as processes:
    stage(processes)
    if sys.argv[1:]:
        sys.exit(start(processes, *sys.argv[1:]).wait())
    signal.pause()
