"""Typical usage of the blocking client."""

from collections.abc import Mapping
from typing import assert_type

import coord
from coord.recipes._blocking.election.leadership import Leadership
from coord.recipes._blocking.stm import Transaction

with coord.connect("memory://", namespace="/app", timeout=2.0) as client:
    client.put("key", "value")
    client.put(b"key", b"value")
    found = client.get("key")
    assert_type(found, coord.KeyValue | None)
    if found is not None:
        assert_type(found.value, bytes)

    with client.lock("stock", ttl=5, timeout=1) as held:
        assert_type(held.fence, int)
        assert_type(held.remaining(), float)
        held.check()

    with client.rwlock("stock").read() as reading, client.rwlock("stock").write() as held:
        assert_type(reading.fence, int)
        assert_type(held.remaining(), float)
    with client.locks("a", "b", timeout=1) as both:
        assert_type(both.fences["a"], int)
    assert_type(client.event("gate").wait(1), bool)
    assert_type(client.barrier("step", 2).broken, bool)
    assert_type(client.latch("ready", 3).count_down(), int)
    with client.rlock("stock", owner="job-7") as held:
        assert_type(held.depth, int)

    @client.lock("user/{user_id}", timeout=1)
    def work(user_id: int) -> str:
        return str(user_id)

    assert_type(work(7), str)
    with client.double_barrier("round", 1, ttl=5, timeout=1) as member:
        assert_type(member.parties, int)
    meeting = client.barrier("step", 1, action=lambda: None)
    try:
        assert_type(meeting.wait(timeout=1), int)
    except coord.BarrierBroken as broken:
        meeting.reset(broken)
    with client.cache("app/", prefix=True) as cached:
        assert_type(cached["app/a"], coord.KeyValue)
        assert_type(cached.get("app/a", at_least=7), coord.KeyValue | None)
        assert_type(cached.wait_for(7).revision, int)

    def move(txn: Transaction) -> int:
        found = txn.get("a")
        txn.put("b", b"" if found is None else found.value)
        return 1

    assert_type(client.stm(move, isolation="serializable", prefetch=["a"]), int)
    with client.partitioner("orders", shards=4, on_release=lambda shards: None) as part:
        assert_type(part.owned[0].fence, int)
        for change in part.changes():
            assert_type(change.gained, bool)
    with client.semaphore("pool", 3) as held:
        assert_type(held.fence, int)
    with client.semaphore("pool", 3, fail_open=0.25) as nothing:
        assert_type(nothing, None)

    with client.once("migrate-42", max_attempts=3) as first:
        assert_type(first.fence, int)
        first.result = [1, 2]
    done = client.once("migrate-42").status()
    if done is not None:
        assert_type(done.error, str)

    with client.party("workers").join({"role": "x"}) as me:
        assert_type(me.update({"role": "y"}).metadata, Mapping[str, str])
    assert_type(client.party("workers").wait(1, timeout=5)[0].id, str)
    for happened in client.monitor("workers").changes():
        assert_type(happened.member.revision, int)

    @client.every("1h30m", name="cleanup", grace=60)
    def clean_up() -> int:
        return 1

    assert_type(clean_up(), int)
    for run in clean_up.history(5):
        assert_type(run.began, float)

    assert_type(client.topic("news", keep=5).publish("x"), int)
    for message in client.topic("news").subscribe(from_revision=0):
        assert_type(message.text, str)

    assert_type(client.counter("stock", minimum=0).add(), int)
    assert_type(client.counter("stock").compare_and_set(1, 2), bool)

    assert_type(client.rate_limit("mails", 10, per="1m", burst=3).try_acquire(2), bool)

    with client.progress("import", total=3, part="all") as share:
        share.report(1, "row")
    for status in client.progress("import").changes():
        assert_type(status.percent, float | None)
    mail = client.queue("mail", max_attempts=3, visibility_timeout=60)
    assert_type(mail.put("x"), str)
    with mail.take(timeout=5) as job:
        assert_type(job.value, bytes)
        job.extend()
    for each in mail:
        each.nack(delay=3)
    assert_type(mail.qsize(), int)
    assert_type(client.queue("holders", model=coord.types.OwnerInfo).take().item, coord.types.OwnerInfo)
    mail.consume(lambda job: print(job.item["to"]), concurrency=4).start().stop()
    assert_type(mail.put(7, timeout=0), str)
    client.queue("mail", maxsize=5, gate=coord.QueueGate(3)).put(b"x", priority=5, delay="5s", dedup_key="k")

try:
    with coord.lock("/my-lock"):
        pass
except coord.LockTimeout as error:
    assert_type(error.retryable, bool)
except coord.CoordError as error:
    assert_type(error.outcome_known, bool)

with coord.election("cron").lead("me") as leader:
    assert_type(leader.term, int)
    leader.proclaim("still me")

with coord.election("cron") as leader:
    assert_type(leader, Leadership)

election = coord.election("cron")
assert_type(election.resign(), bool)
for leading in election.observe():
    if leading is not None:
        assert_type(leading.text, str)
for transition in election.transitions(interval=2.5):
    assert_type(transition.report.leads, bool)
    if transition.leader is not None:
        transition.leader.resign()


@election.leader_only
def nightly(leads: Leadership, day: int) -> str:
    return f"{leads.term} {day}"


assert_type(nightly(7), str)
