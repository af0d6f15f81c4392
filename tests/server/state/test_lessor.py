"""The lessor, which tracks leases and decides when they expire.

It has no clock: callers pass the time in seconds as `now`. Only the leader's lessor expires leases; `promote` and
`demote` change that role, and the `lessor` fixture is promoted at time 0. `due` returns the expired leases that the
leader must revoke, and `forget` removes a lease as its revocation does. `renew` returns the TTL, or 0 if it fails.
`check_lessor` asserts that the internal tables are consistent.

A checkpoint replicates how long a lease has left, so that a new leader does not restart it at its full TTL.
`checkpoints` returns those to propose, as (lease, remaining seconds), and `checkpoint` applies one. The lessor from
`checkpointing()` proposes one when a lease has gone 300 seconds without a renewal.
"""

import random

import pytest

from coord._wire.statuses import LEASE_NOT_FOUND, Refused
from coord.server.runtime.steps import finish
from coord.server.state.lessor import MAX_TTL, REVOKES_PER_SECOND, SCHEDULED_PER_CALL, Lessor
from coord.server.storage.backend import Bucket
from coord.server.storage.memory_backend import MemoryBackend
from tests.server.invariants import check_lessor


@pytest.fixture
def backend():
    return MemoryBackend()


@pytest.fixture
def lessor(backend):
    lessor = Lessor(backend, min_ttl=2)
    lessor.promote(now=0.0, extend=0.0)
    return lessor


def restarted(backend: MemoryBackend, keys: dict[bytes, int] | None = None) -> Lessor:
    """Return a lessor that is loaded from the backend. `keys` maps keys to their leases."""
    lessor = Lessor(backend, min_ttl=2)
    finish(lessor.load(keys or {}))
    return lessor


# --- grant


@pytest.mark.parametrize("logged", [1, 2, 3, MAX_TTL])
@pytest.mark.parametrize("own_minimum", [1, 2, 8])
def test_the_ttl_follows_only_from_the_log(backend, own_minimum, logged):
    """The member's own minimum TTL must not change the TTL in a log entry, or members would disagree about a lease."""
    lessor = Lessor(backend, min_ttl=own_minimum)
    assert lessor.grant(1, ttl=logged, now=0.0) == logged
    assert lessor.granted_ttl(1) == logged
    check_lessor(lessor)


def test_a_lease_id_may_be_negative_but_not_zero(lessor, backend):
    """IDs are signed, so the sign must survive a restart. The ID 0 means "no lease"."""
    lessor.grant(-7, ttl=5, now=0.0)
    assert -7 in lessor
    assert restarted(backend).granted_ttl(-7) == 5
    with pytest.raises(Refused) as refused:
        lessor.grant(0, ttl=5, now=0.0)
    assert refused.value.status == LEASE_NOT_FOUND


# --- expiry


def test_due_leases_are_ordered_by_expiry(lessor):
    for lease, ttl in ((1, 9), (2, 3), (3, 6)):
        lessor.grant(lease, ttl=ttl, now=0.0)
    assert lessor.due(now=100.0) == [2, 3, 1]


def test_no_more_than_the_limit_is_due_at_a_time(lessor):
    """Ten leases have expired, and are returned four at a time. All ten then count as being revoked."""
    for lease in range(1, 11):
        lessor.grant(lease, ttl=5, now=0.0)
    assert len(lessor.due(now=9.0, limit=4)) == 4
    assert len(lessor.due(now=9.0, limit=4)) == 4
    assert len(lessor.due(now=9.0, limit=4)) == 2
    assert len(lessor._revoking) == 10


def test_a_lease_that_is_not_revoked_is_due_again_after_three_seconds(lessor):
    lessor.grant(1, ttl=5, now=0.0)
    assert lessor.due(now=5.0) == [1]
    assert lessor.due(now=7.9) == []
    assert lessor.due(now=8.0) == [1]

    lessor.forget(1)
    assert lessor.due(now=20.0) == []
    assert len(lessor._revoking) == 0


def test_an_expired_lease_cannot_be_renewed(lessor):
    """The renewal fails both before and after `due` has reported the lease."""
    lessor.grant(1, ttl=5, now=0.0)
    assert lessor.renew(1, now=5.0) == 0
    assert lessor.is_expired(1, now=5.0)
    assert lessor.due(now=5.0) == [1]
    assert lessor.renew(1, now=5.5) == 0


def test_an_id_granted_again_is_not_due_at_its_old_time(lessor):
    lessor.grant(1, ttl=5, now=0.0)
    lessor.forget(1)
    lessor.grant(1, ttl=100, now=1.0)
    assert lessor.due(now=50.0) == []
    assert lessor.due(now=101.0) == [1]


def test_leases_are_listed_nearest_expiry_first(lessor):
    for lease, ttl in ((1, 50), (2, 10), (3, 30)):
        lessor.grant(lease, ttl=ttl, now=0.0)
    assert [lease for _, lease in finish(lessor.by_expiry(lessor.ids()))] == [2, 3, 1]
    lessor.renew(3, now=25.0)
    assert [lease for _, lease in finish(lessor.by_expiry(lessor.ids()))] == [2, 1, 3]


# --- pauses


def test_a_pause_of_the_process_lengthens_every_lease(lessor):
    """The process was frozen for 60 seconds, in which nobody could renew, so the expiries move to 65 and 67."""
    lessor.grant(1, ttl=5, now=0.0)
    lessor.grant(2, ttl=7, now=0.0)

    lessor.lengthen_all(60.0)
    assert lessor.due(now=64.9) == []
    assert lessor.remaining(1, now=64.0) == 1.0
    assert lessor.due(now=65.0) == [1]

    # A lease granted after the pause is not extended: it expires at 70. Lease 1 is still not revoked, and so is due
    # again at 68.
    lessor.grant(3, ttl=5, now=65.0)
    assert lessor.next_due() == 67.0
    assert lessor.due(now=70.0) == [2, 1, 3]


def test_a_pause_does_not_extend_a_lease_that_is_being_revoked(lessor):
    """Once `due` has reported a lease, its keys are about to be deleted. A pause of 60 seconds must not revive it."""
    lessor.grant(1, ttl=5, now=0.0)
    lessor.attach(1, b"lock")
    assert lessor.due(now=5.0) == [1]

    lessor.lengthen_all(60.0)
    assert lessor.renew(1, now=65.1) == 0, "a lease that is being revoked must not be renewed"
    assert lessor.is_expired(1, now=65.1)
    assert lessor.remaining(1, now=64.0) == 0.0

    # The retry comes 3 seconds after the first report at 5, plus the pause.
    assert lessor.due(now=68.0) == [1], "a revocation that got lost is tried again"


def test_nothing_is_kept_of_removed_leases(lessor):
    """An entry left in the expiry queue would use memory until the lease's TTL is over, which here is centuries."""
    for lease in range(1, 1001):
        lessor.grant(lease, ttl=MAX_TTL, now=0.0)
        lessor.renew(lease, now=1.0)
        lessor.forget(lease)
    assert lessor.next_due() is None
    check_lessor(lessor)


# --- leaders


def test_before_promotion_nothing_is_due_and_the_full_ttl_remains(backend):
    lessor = Lessor(backend)
    lessor.grant(1, ttl=5, now=0.0)
    assert not lessor.primary
    assert lessor.due(now=1e9) == []
    assert lessor.next_due() is None
    assert lessor.remaining(1, now=1e9) == 5.0


def test_promotion_gives_every_lease_its_full_ttl_and_an_extension(lessor, backend):
    """A new leader takes over at second 9. It has not seen any renewals, so the lease gets 10 + 1 seconds from then."""
    lessor.grant(1, ttl=10, now=0.0)
    again = restarted(backend)
    again.promote(now=9.0, extend=1.0)
    assert again.remaining(1, now=9.0) == 11.0
    assert again.due(now=19.9) == []
    assert again.due(now=20.0) == [1]


def test_promotion_uses_the_remaining_ttl_of_a_checkpoint(lessor, backend):
    lessor.grant(1, ttl=1000, now=0.0)
    lessor.checkpoint(1, remaining_ttl=300)
    lessor.checkpoint(99, remaining_ttl=300)  # an unknown lease is ignored
    again = restarted(backend)
    again.promote(now=0.0, extend=0.0)

    assert again.remaining(1, now=0.0) == 300.0
    again.renew(1, now=1.0)
    assert again.is_checkpointed(1), "a local renewal must not clear a replicated checkpoint"

    # A replicated checkpoint of 0 restores the full TTL.
    again.checkpoint(1, remaining_ttl=0)
    assert not again.is_checkpointed(1)

    again.promote(now=1.0, extend=0.0)
    assert again.remaining(1, now=1.0) == 1000.0
    assert restarted(backend).failover_ttl(1) == 1000


def checkpointing() -> Lessor:
    """Return a leader's lessor that makes checkpoints every 300 seconds."""
    lessor = Lessor(MemoryBackend(), checkpoint_interval=300.0)
    lessor.promote(now=0.0, extend=0.0)
    return lessor


def test_checkpoints_are_for_long_leases():
    """After 300 seconds, leases 1 and 3 get a checkpoint. Lease 2 does not last longer than that interval."""
    lessor = checkpointing()
    lessor.grant(1, ttl=1000, now=0.0)
    lessor.grant(2, ttl=300, now=0.0)
    lessor.grant(3, ttl=310, now=0.0)

    # A checkpoint is a lease and its remaining TTL.
    assert lessor.checkpoints(now=299.0, limit=10) == []
    assert lessor.checkpoints(now=300.5, limit=10) == [(1, 700), (3, 10)]
    assert lessor.checkpoints(now=599.0, limit=10) == []


def test_a_lease_that_is_renewed_needs_no_checkpoint():
    """The renewal at 250 postpones the checkpoint from 300 to 550, when 10 of the 310 seconds are left."""
    lessor = checkpointing()
    lessor.grant(1, ttl=310, now=0.0)
    lessor.renew(1, now=250.0)
    assert lessor.checkpoints(now=300.0, limit=10) == []
    assert not lessor.is_checkpointed(1)
    assert lessor.checkpoints(now=550.0, limit=10) == [(1, 10)]


def test_a_pending_checkpoint_is_known():
    """While `is_checkpointed` is true, a renewal must be logged, or a new leader would cut the lease short."""
    lessor = checkpointing()
    lessor.grant(1, ttl=1000, now=0.0)
    assert not lessor.is_checkpointed(1)
    assert lessor.checkpoints(now=300.0, limit=10) == [(1, 700)]
    assert lessor.is_checkpointed(1), "a proposed checkpoint must count before it is committed"

    # The checkpoint is applied, and then a renewal, which is logged as a checkpoint of 0.
    lessor.checkpoint(1, remaining_ttl=700)
    lessor.checkpoint(1, remaining_ttl=0)
    assert not lessor.is_checkpointed(1)


def test_a_lease_with_a_reused_id_gets_one_checkpoint():
    """The checkpoint that was planned for the first lease must not become a second one for the new lease."""
    lessor = checkpointing()
    lessor.grant(1, ttl=1000, now=0.0)
    lessor.forget(1)
    lessor.grant(1, ttl=1000, now=10.0)
    assert lessor.checkpoints(now=310.0, limit=10) == [(1, 700)]


def test_without_an_interval_there_are_no_checkpoints(lessor):
    """The `lessor` fixture has no checkpoint interval, so even a long lease that is never renewed gets none."""
    lessor.grant(1, ttl=1000, now=0.0)
    assert lessor.checkpoints(now=900.0, limit=10) == []


def test_checkpoints_come_in_bounded_batches():
    lessor = checkpointing()
    for lease in range(1, 8):
        lessor.grant(lease, ttl=1000, now=0.0)
    batches = [len(lessor.checkpoints(now=300.0, limit=3)) for _ in range(4)]
    assert batches == [3, 3, 1, 0]


def test_a_demoted_member_revokes_nothing(lessor):
    """The member loses the leadership while it revokes a lease. When it leads again, the lease has its full TTL."""
    lessor.grant(1, ttl=5, now=0.0)
    lessor.due(now=5.0)
    lessor.demote()
    assert lessor.due(now=100.0) == []
    assert len(lessor._revoking) == 0

    lessor.promote(now=100.0, extend=0.0)
    assert lessor.due(now=105.0) == [1]


def all_due(lessor: Lessor, now: float) -> list[int]:
    """Like `due`, but call it as often as needed, checking that each call does little work."""
    found: list[int] = []
    while lessor.is_behind(now):
        before = set(lessor._queue)
        found += lessor.due(now=now, limit=100)
        assert len(set(lessor._queue) - before) <= 2 * SCHEDULED_PER_CALL + 100
    return found


def test_many_leases_are_inherited_in_steps_and_their_expiries_are_spread(backend):
    """A new leader inherits 4000 leases that would all expire at second 10.

    It queues only some of them per call, and delays them so that `REVOKES_PER_SECOND` (1000) expire in each of the
    seconds 10 to 13.
    """
    lessor = Lessor(backend)
    for lease in range(1, 4001):
        lessor.grant(lease, ttl=10, now=0.0)

    lessor.promote(now=0.0, extend=0.0)
    assert len(lessor._queue) <= SCHEDULED_PER_CALL
    assert lessor.remaining(1, now=0.0) == 10

    for second in range(4):
        found = all_due(lessor, 10.0 + second)
        assert len(found) == REVOKES_PER_SECOND
        for lease in found:
            lessor.forget(lease)

    check_lessor(lessor)


def test_a_renewal_ends_the_delay_of_an_inherited_lease(backend):
    """A new leader delays the expiries of these 4000 leases by up to 3 seconds, to spread their revocations.

    After a renewal at second 1, each must expire exactly its TTL later, at 11.
    """
    lessor = Lessor(backend)
    for lease in range(1, 4001):
        lessor.grant(lease, ttl=10, now=0.0)

    lessor.promote(now=0.0, extend=0.0)
    assert all(lessor.renew(lease, now=1.0) == 10 for lease in range(1, 4001))
    assert all_due(lessor, 10.5) == []
    assert len(all_due(lessor, 11.0)) == 4000


# --- keys


def test_leases_and_keys_are_restored_after_a_restart(lessor, backend):
    """Lease 2 is revoked before the restart, so it does not come back, although the key "lost" still names it."""
    lessor.grant(1, ttl=5, now=0.0)
    lessor.grant(2, ttl=50, now=0.0)
    lessor.forget(2)

    again = restarted(backend, {b"a": 1, b"b": 1, b"lost": 2})
    assert len(again) == 1
    assert again.granted_ttl(1) == 5
    assert sorted(again.keys_of(1)) == [b"a", b"b"]
    check_lessor(again)
    check_lessor(again)


def test_records_are_encoded_as_in_etcd(lessor, backend):
    lessor.grant(0x123456789ABCDEF0, ttl=300, now=0.0)
    stored = dict(backend.scan(Bucket.LEASE))
    # leasepb.Lease {ID = 1, TTL = 2}
    assert stored == {bytes.fromhex("123456789abcdef0"): bytes.fromhex("08f0bdf3d589cf959a1210ac02")}


@pytest.mark.parametrize("seed", range(10))
def test_random_operations(seed, backend):
    """Apply 600 random operations to a lessor and to a table of expiries.

    No lease may be due early, and one that is past its expiry must count as expired and fail to renew. At the end, all
    that are left must become due.
    """
    rng = random.Random(seed)
    lessor = Lessor(backend)
    lessor.promote(now=0.0, extend=0.0)
    now = 0.0
    expiry: dict[int, float] = {}
    doomed: set[int] = set()  # already due, so a pause does not extend them

    for _ in range(600):
        now += rng.random()
        lease = rng.randint(1, 12)
        match rng.choice(["grant", "renew", "renew", "due", "due", "forget", "pause"]):
            case "grant" if lease not in expiry:
                expiry[lease] = now + lessor.grant(lease, ttl=rng.randint(1, 9), now=now)
            case "renew":
                alive = lease in expiry and expiry[lease] > now and lease not in doomed
                assert bool(lessor.renew(lease, now=now)) == alive
                if alive:
                    expiry[lease] = now + lessor.granted_ttl(lease)
            case "due":
                for found in lessor.due(now=now):
                    assert expiry[found] <= now + 1e-6 or found in doomed
                    doomed.add(found)
                    if rng.random() < 0.7:
                        lessor.forget(found)
                        del expiry[found]
                        doomed.remove(found)
                for late, instant in expiry.items():
                    assert instant > now or lessor.is_expired(late, now=now)
            case "forget" if lease in expiry:
                lessor.forget(lease)
                del expiry[lease]
                doomed.discard(lease)
            case "pause" if rng.random() < 0.2:
                now = now + 30.0
                lessor.lengthen_all(30.0)
                expiry = {one: instant + 30.0 for one, instant in expiry.items()}
            case _:
                pass
        check_lessor(lessor)

    # No TTL is over 9 seconds, so by now every lease that is left must be reported.
    later = now + 20.0
    seen: set[int] = set()
    for step in range(5):
        seen.update(lessor.due(now=later + 4 * step))
    assert seen == set(expiry)
