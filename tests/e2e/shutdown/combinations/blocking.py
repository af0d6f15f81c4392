"""Runs one blocking row of the table."""

import contextlib
import threading
import time

import coord
from tests.e2e.shutdown.combinations.common import BLOCKING_WORK, CLEANUP, cause_event, has_begun, prepare
from tests.e2e.shutdown.notes import note


def make(kind):
    """Return a worker, a leader or a periodic job that has not been started."""

    def work(guard):
        try:
            has_begun.release()
            (guard.stopping if kind == "worker" else guard.ended).wait()
        finally:
            note(f"{kind} cleans")
            time.sleep(CLEANUP if kind == "leader" else BLOCKING_WORK)
            guard.put(kind, "saved")
            note(f"{kind} saved")

    if kind == "leader":
        return client.election("leader").leader_only(work)
    if kind == "periodic":
        return client.every("100ms", name="periodic", guard="guard")(work)
    client.queue("worker").put(1)
    return client.queue("worker").consume(work, grace=row.allowance)


@contextlib.contextmanager
def cleanup(name):
    try:
        yield
    finally:
        note(f"{name} cleans")
        time.sleep(0.1)
        note(f"{name} saved")


def run(first, second):
    with first.start():
        second.run()
        note("returned")


def start(first, second):
    with first.start(), second.start() as handle, cleanup("inner"):
        handle.wait()
        note("returned")


def bare(first, second):
    first.start()
    second.start()
    time.sleep(600)


def nested(first, second):
    def lead(leader):
        with first.start(), second.start():
            leader.ended.wait()

    with client.election("outer").leader_only(lead).start() as handle:
        handle.wait()
        note("returned")


SHAPES = {shape.__name__: shape for shape in (run, start, bare, nested)}

if __name__ == "__main__":
    row = prepare()
    threading.Thread(target=cause_event, args=(row, lambda: note("repeated")), daemon=True).start()
    try:
        with coord.connect("memory://") as client, cleanup("outer"):
            SHAPES[row.shape](make(row.first), make(row.second))
    finally:
        note("exit")
