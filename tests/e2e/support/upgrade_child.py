"""An application that runs on any release, and shares every recipe that is not provisional with a second one.

The two are called "old" and "new". They work in rounds until the file `stop` exists. In most steps of a round, each
waits for something that the other has stored, so a release that cannot read it times out. Whatever only both together
can get wrong, such as two holders of a lock, is recorded in files for the test to check.
"""

import itertools
import os
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import coord

PATIENCE = 60


def record(file, line):
    with open(file, "a") as stream:
        stream.write(f"{line}\n")


def record_hold(kind, held):
    """Record the fence twice. Overlapping holds would separate the pairs."""
    record(kind, held.fence)
    time.sleep(0.02)
    record(kind, held.fence)


def hold(kind, lock):
    for _ in range(3):
        with lock() as held:
            record_hold(kind, held)


def until(condition):
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


class Application:
    def __init__(self, client, name, stack):
        self.client = client
        self.name = name
        self.other = "new" if name == "old" else "old"

        self.queue = client.queue("jobs", ttl=PATIENCE, backoff=0.01)
        stack.enter_context(self.queue.consume(self.handle, concurrency=4).start())

        self.config = stack.enter_context(client.config("settings", defaults={"old": -1, "new": -1}))
        self.instance = stack.enter_context(client.register("api", f"{name}:80", id=name, ttl=PATIENCE))
        self.instances = stack.enter_context(client.discover("api"))
        self.party = stack.enter_context(client.party("apps"))
        self.news = stack.enter_context(client.topic("news").subscribe())
        self.monitor = client.monitor("apps").changes()
        self.threads = stack.enter_context(ThreadPoolExecutor())

    def handle(self, job):
        if job.item.endswith("retried") and job.attempts == 1:
            job.nack()
        else:
            record(f"handled-{self.name}", job.item)

    def compete(self, _number):
        client = self.client
        locks = {
            "lock": lambda: client.lock("stock", ttl=PATIENCE),
            "rlock": lambda: client.rlock("ledger", ttl=PATIENCE),
            "writer": lambda: client.rwlock("prices", ttl=PATIENCE).write(),
            "permit": lambda: client.semaphore("stock", 1, ttl=PATIENCE),
            "leader": lambda: client.election("chief", ttl=PATIENCE).lead(),
        }
        # In sequence, one working lock would stagger the applications, and hide that another one is broken.
        list(self.threads.map(hold, locks, locks.values()))

        with client.locks("left", "right", ttl=PATIENCE):
            record("pair", self.name)
            time.sleep(0.02)
            record("pair", self.name)

    def put_jobs(self, number):
        jobs = [f"{self.name}-{number}-{kind}" for kind in ("urgent", "delayed", "retried", *range(7))]
        self.queue.put(jobs[0], priority=1)
        self.queue.put(jobs[1], delay=0.05)
        self.queue.put_many(jobs[2:])  # a backlog, so that the workers compete for several jobs at once
        self.queue.put(f"any-{number}", dedup_key=str(number))
        record("put", "\n".join(jobs))

    def count_and_signal(self, number):
        client = self.client
        record("counted", client.counter("visits").add())

        client.event(f"{self.name}-{number}").set()
        assert client.event(f"{self.other}-{number}").wait(PATIENCE)

        latch = client.latch(f"latch-{number}", 2)
        latch.count_down()
        latch.wait(PATIENCE)

        client.topic("news").publish(f"{self.name}-{number}")
        assert {self.news.receive(timeout=PATIENCE).text for _ in range(2)} == {f"old-{number}", f"new-{number}"}

        with client.progress(f"round-{number}", total=1, part=self.name, ttl=PATIENCE) as part:
            part.report(1)
        *_, last = client.progress(f"round-{number}").changes(parts=2)
        assert (last.state.value, last.done) == ("finished", 2)

    def run_jobs(self, number):
        unique = self.client.unique(f"unique-{number}", period=3600, ttl=PATIENCE)
        unique.run(record, "unique", number)

        # Whichever comes second takes over when the first has stopped.
        has_run = threading.Event()
        schedule = self.client.every(0.05, name="report", ttl=PATIENCE, keep=1000, guard="held")
        with schedule.start(lambda held: (record_hold("run", held), has_run.set())):
            assert has_run.wait(PATIENCE)
        until(lambda: len({run.by.pid for run in schedule.history(1000)}) == 2)

    def discover(self, number):
        self.config.update(lambda _: {self.name: number})
        until(lambda: self.config.current[self.other] == number)

        self.instance.update(metadata={"round": str(number)})
        until(lambda: [each.metadata.get("round") for each in self.registered()] == [str(number)] * 2)

        drains = self.client.drains("api")
        drains.add(self.other, reason="upgrade")
        until(lambda: all(each.drained for each in self.registered()))

        member_id = f"{self.name}-{number}"
        with self.party.join(id=member_id, ttl=PATIENCE):
            self.party.wait(2, timeout=PATIENCE)
            next(event for event in self.monitor if event.member.id == f"{self.other}-{number}")
            self.meet()
        drains.remove(self.name)

    def registered(self):
        """Return all instances. The other process may already have drained one, and 2.0 has no `registered`."""
        return getattr(self.instances, "registered", self.instances.instances)

    def meet(self):
        self.client.barrier("step", 2, ttl=PATIENCE).wait(PATIENCE)

    def run(self):
        for number in itertools.count():
            self.meet()  # both have subscribed
            for step in (self.compete, self.put_jobs, self.count_and_signal, self.run_jobs, self.discover):
                with self.client.double_barrier("step", 2, ttl=PATIENCE, timeout=PATIENCE):
                    step(number)

            # One of them looks for the file, and both get its result.
            if self.client.once(f"stop-{number}", ttl=PATIENCE).run(self.finish_round, number):
                break
        self.queue.join(PATIENCE)

    def finish_round(self, number):
        record("rounds", number)
        return Path("stop").exists()


def main(name):
    assert coord.__file__.startswith(os.environ["PYTHONPATH"])
    with coord.connect(timeout=PATIENCE) as client, ExitStack() as stack:
        Application(client, name, stack).run()


if __name__ == "__main__":
    main(sys.argv[1])
