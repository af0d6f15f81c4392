"""The partitioner: shard assignment, and both APIs on the in-process backend.

The members of a group divide numbered shards among themselves, and own each through a key. `join_group(sandbox,
number)` adds a member to a group of 4 shards, and returns its partitioner and a `Member`. Background tasks do not run
by themselves: `catch_up(partitioner)` processes its events and rebalances, and `member.release()` runs the pending
`on_release` callbacks and gives up those shards.

A `Sandbox` is a simulated server and clock. A call that waits advances the clock instead of sleeping.

- `client.requests` lists what its calls have sent, apart from background work such as renewing leases.
- `client.keep()` runs the keeper, the background worker that renews leases and deletes released keys.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Collection, Mapping
from typing import Any

import pytest

import coord
from coord._core.coroutines import run_blocking
from coord._core.model import LeaseState
from coord.errors import CallTimeout, ClosedError, LockLost, ShardLost, UsageError
from coord.ops import Delete, Txn
from coord.recipes._blocking.membership.partitioner import Partitioner, Shard
from coord.recipes.membership import partitioner
from coord.recipes.membership.partitioner import AsyncPartitioner, AsyncShard, ShardChange
from coord.recipes.membership.shards import assign_shards
from tests.recipes.clients import Client
from tests.support.direct_backend import Sandbox
from tests.support.waiting import until

pytestmark = pytest.mark.drops_guards  # most tests never close their partitioners

GROUP = b"coord/partitions/orders/"


def moved(before: dict[int, str], after: dict[int, str]) -> int:
    """Count the shards that had an owner and now have another one."""
    return sum(before.get(shard) not in (None, owner) for shard, owner in after.items())


def test_shares_are_equal_and_few_shards_move() -> None:
    """`assign_shards(members, owners, shards)` maps each shard to a member, given the current owners. It is checked on
    300 random groups, through four changes of membership each.
    """
    rng = random.Random(7)
    for _ in range(300):
        shards = rng.choice((1, 5, 16, 64))
        members = [f"m{number}" for number in range(rng.randrange(1, 9))]
        owners = assign_shards(members, {}, shards)
        for _ in range(4):
            # A member joins or leaves.
            if rng.random() < 0.5 or len(members) == 1:
                members.append(f"m{len(members)}-{rng.random()}")
            else:
                members.remove(rng.choice(members))
            after = assign_shards(members, owners, shards)

            # The shares differ by at most one.
            counts = [Counter(after.values())[member] for member in members]
            assert sum(counts) == shards
            assert max(counts) - min(counts) <= 1

            # Apart from the shards of members that left, only about the surplus of the others moves.
            # `least` is how many shards the remaining members must give up, given that the remainder of the division
            # may stay where it is.
            has = Counter(owner for owner in owners.values() if owner in members)
            least = sum(max(0, count - shards // len(members)) for count in has.values()) - shards % len(members)
            gone = sum(owner not in members for owner in owners.values())
            assert max(0, least) <= moved(owners, after) - gone
            assert moved(owners, after) - gone <= max(0, least) + shards % len(members)

            assert assign_shards(list(reversed(members)), owners, shards) == after, (
                "all members must compute the same assignment"
            )

            # A balanced assignment is stable.
            assert assign_shards(members, after, shards) == after
            owners = after


class Member:
    """A client whose background tasks, which release shards, run when the test calls `release`."""

    def __init__(self, sandbox: Sandbox, number: int) -> None:
        self.client = Client(sandbox, number)

    def release(self) -> None:
        # The first task follows the group, and `catch_up` stands in for it.
        for task in self.client.tasks[1:]:
            task.run()
        del self.client.tasks[1:]


def join_group(sandbox: Sandbox, number: int, shards: int = 4, **options: Any) -> tuple[Partitioner, Member]:
    """Join the group "orders" with a new client."""
    member = Member(sandbox, number)
    return Partitioner(member.client, "orders", shards, **options).__enter__(), member


def catch_up(part: Partitioner | AsyncPartitioner) -> list[ShardChange[Any]]:
    """Process all events, as the background task would."""
    following: Any = part._following
    changes: list[ShardChange[Any]] = []
    while True:
        try:
            changes += run_blocking(following.follower.next(part._client._backend.now() + 0.1))
        except CallTimeout:
            following.notify()
            return changes


def close(part: Partitioner) -> None:
    """Leave the group, as the background task does when it is stopped."""
    following: Any = part._following
    run_blocking(following.follower.leave())
    part.close()


async def test_releasing_a_shard_cancels_the_task_that_works_on_it() -> None:
    async def work(shard: AsyncShard) -> None:
        async with shard:
            await asyncio.Event().wait()

    async with coord.aio.connect("memory://") as client, client.partitioner("orders", shards=2) as first:
        works = {asyncio.create_task(work(shard)): number for number, shard in first.owned.items()}

        # A second member joins, so the first must give up one shard.
        async with client.partitioner("orders", shards=2), asyncio.timeout(60):
            (done,), _ = await asyncio.wait(works, return_when=asyncio.FIRST_COMPLETED)
            assert isinstance(done.exception(), ShardLost)
            assert works[done] not in first.owned

    await asyncio.gather(*works, return_exceptions=True)


def test_a_member_leaves_when_its_partitioner_is_garbage_collected() -> None:
    """The first partitioner is dropped without being closed. If it stayed a member, the second would get only one of
    the two shards.
    """
    with coord.connect("memory://") as client:
        dropped = client.partitioner("orders", shards=2).__enter__()
        assert len(dropped.owned) == 2
        del dropped

        with client.partitioner("orders", shards=2) as part:
            until(lambda: len(part.owned) == 2, "the second partitioner owns both shards")


def test_shards_are_released_after_the_grace_period() -> None:
    sandbox = Sandbox()
    first, member = join_group(sandbox, number=1, on_release=lambda shards: None, grace=3)
    moving = first.owned[3]  # the shards 2 and 3 will go to the second member

    # A second member joins. The first one's `on_release` has not run, so it keeps the shard for the grace period.
    second, _ = join_group(sandbox, number=2)
    catch_up(first)
    moving.check()
    assert 0 < moving.remaining() <= 3

    sandbox.clock.move_to(sandbox.clock.now() + 3)
    with pytest.raises(ShardLost):
        moving.check()

    # The first member's background work deletes the keys.
    member.client.keep()
    catch_up(second)
    assert sorted(second.owned) == [2, 3]
    member.release()  # a late `on_release` is harmless


def test_shards_are_released_if_on_release_fails(caplog: pytest.LogCaptureFixture) -> None:
    """The first member must give two of its four shards to the second, and its callback divides by zero."""
    sandbox = Sandbox()
    first, member = join_group(sandbox, number=1, on_release=lambda shards: 1 // 0)

    second, _ = join_group(sandbox, number=2)
    catch_up(first)
    member.release()

    assert "on_release of 'orders' failed" in caplog.text
    catch_up(second)
    assert len(second.owned) == 2


def test_a_shard_whose_key_was_deleted_is_lost_and_claimed_again() -> None:
    sandbox = Sandbox()
    part, _ = join_group(sandbox, number=1)
    shard = part.owned[1]

    sandbox.server.txn(Txn(then=(Delete(shard.key),)))
    changes = catch_up(part)

    assert [(change.gained, change.shard.number) for change in changes] == [(False, 1), (True, 1)]
    with pytest.raises(ShardLost, match="orders/1"):
        shard.check()
    assert not issubclass(ShardLost, LockLost)

    assert part.owned[1].fence > shard.fence


def test_a_rolling_deployment_changes_the_number_of_shards(caplog: pytest.LogCaptureFixture) -> None:
    """The number of shards that most members use wins, and the others own nothing. No shard of the new number is
    claimed until all of the old one are released. `owned()` lists the old members first.
    """
    sandbox = Sandbox()
    reported: list[int] = []

    # Three members use 4 shards, and one uses 6.
    old = [join_group(sandbox, number=1, on_release=lambda shards: reported.extend(shard.number for shard in shards))]
    old += [join_group(sandbox, number=2), join_group(sandbox, number=3)]
    new = [join_group(sandbox, number=4, shards=6)]
    parts = [part for part, _ in old + new]
    _, first_member = old[0]  # the only one with `on_release`

    def owned() -> list[int]:
        """Let all members process their events, and return how many shards each owns."""
        for part in parts * 3:
            catch_up(part)
        return [len(part.owned) for part in parts]

    owned()
    first_member.release()  # it finishes work on the shards that move to others
    assert owned() == [2, 1, 1, 0]
    assert caplog.text.count("this one uses 6, and owns none") == 1

    # The third of the old members leaves.
    close(parts.pop(2))
    assert owned() == [2, 2, 0], "the existing members must keep their shards"

    # Once most members use 6 shards, the group switches.
    new += [join_group(sandbox, number=5, shards=6), join_group(sandbox, number=6, shards=6)]
    parts += [part for part, _ in new[1:]]
    assert owned() == [0, 0, 0, 0, 0], "the first one has not finished with its shards"

    first_member.release()
    assert reported == [2, 3, 0, 1]
    assert owned() == [0, 0, 2, 2, 2]

    # The last two old members leave.
    for _ in range(2):
        close(parts.pop(0))
    assert owned() == [2, 2, 2]


def test_foreign_keys_are_ignored() -> None:
    """A member's key with an invalid value, and two malformed keys among the shards, must not take any shard from the
    only member.
    """
    sandbox = Sandbox()
    sandbox.server.put(GROUP + b"members/x", b"?")
    sandbox.server.put(GROUP + b"shards/4/x/1-1", b"y")
    sandbox.server.put(GROUP + b"shards/4/1", b"y")

    part, _ = join_group(sandbox, number=1)
    assert sorted(part.owned) == [0, 1, 2, 3]


def test_changes() -> None:
    """The iterator first reports the shard that is already owned. After its key is deleted, the shard is lost and
    gained again.
    """
    sandbox = Sandbox()
    part, _ = join_group(sandbox, number=1, shards=1)
    changes = part.changes()

    first = next(changes)
    assert first.gained is True
    assert first.shard.number == 0

    sandbox.server.txn(Txn(then=(Delete(first.shard.key),)))
    catch_up(part)
    assert [next(changes).gained, next(changes).gained] == [False, True]


def test_the_number_of_requests_for_joining_a_group() -> None:
    sandbox = Sandbox()
    part, member = join_group(sandbox, number=1, shards=250)

    # Two reads, and then one claim for each hundred shards. The keeper puts the member's key.
    assert len(member.client.requests) == 2 + 3
    assert len(part.owned) == 250


@pytest.mark.parametrize("limit", [4, 16, 100])
def test_all_shards_are_claimed_on_a_server_with_a_lower_limit(limit: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The limit is ``--max-txn-ops``. A claim that it refuses leaves no key that the keeper would try to delete."""
    monkeypatch.setattr("tests.simulation.recipes.simulator.server.MAX_TXN_OPS", limit)
    part, member = join_group(Sandbox(), number=1, shards=120)

    assert len(part.owned) == 120
    assert len(member.client.keeper.ledger.tickets) == 120


def test_a_shard_that_cannot_be_claimed_does_not_hold_up_the_others() -> None:
    """The members overlook the foreign key below shard 2, but it makes that shard's claim fail."""
    sandbox = Sandbox()
    sandbox.server.put(GROUP + b"shards/4/2/foreign", b"")
    part, _ = join_group(sandbox, number=1)

    assert sorted(part.owned) == [0, 1, 3]
    assert len(sandbox.server.keys(GROUP + b"shards/")) == 3 + 1


@pytest.fixture
def plans(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The number of members at each call of `assign_shards`."""
    member_counts: list[int] = []

    def counted(members: Collection[str], owners: Mapping[int, str], shards: int) -> dict[int, str]:
        member_counts.append(len(members))
        return assign_shards(members, owners, shards)

    monkeypatch.setattr(partitioner, "assign_shards", counted)
    return member_counts


@pytest.mark.slow
def test_rebalancing_happens_as_often_with_many_shards_as_with_few(plans: list[int]) -> None:
    """Each claim of a shard causes an event. `plans` has an entry for each computation of the assignment, which must
    not be repeated for each of the 500 events.
    """
    sandbox = Sandbox()
    first, _ = join_group(sandbox, number=1, shards=500)
    catch_up(first)
    assert len(plans) <= 2, "expected one plan for joining, and one for the member's own claims"

    second, _ = join_group(sandbox, number=2, shards=500)
    for part in (first, second, first, second):
        catch_up(part)

    assert len(first.owned) == 250
    assert len(second.owned) == 250
    assert len(plans) <= 10


def test_a_stream_of_events_does_not_prevent_rebalancing(monkeypatch: pytest.MonkeyPatch) -> None:
    """A shard's key is deleted, and other events keep arriving after it. The member collects events before it
    rebalances, but must stop collecting and claim the shard again.
    """
    sandbox = Sandbox()
    part, member = join_group(sandbox, number=1)
    catch_up(part)
    taken = part.owned[1]

    sandbox.server.txn(Txn(then=(Delete(taken.key),)))
    arrive = member.client.hub.arrive
    remaining = iter(range(100))

    def one_more() -> None:
        """Deliver another irrelevant event with every poll."""
        assert next(remaining, None) is not None, "the member keeps reading events instead of rebalancing"
        sandbox.server.put(GROUP + b"members/x", b"?")
        arrive()

    monkeypatch.setattr(member.client.hub, "arrive", one_more)
    following: Any = part._following
    changes = run_blocking(following.follower.next(None))

    assert [(change.gained, change.shard.number) for change in changes] == [(False, 1), (True, 1)]


class SlowClient(Client):
    """Every claim takes a tenth of a second."""

    async def _commit(self, request: Any, *, deadline: float | None) -> Any:
        response = await super()._commit(request, deadline=deadline)
        self.sandbox.clock.move_to(self.now() + 0.1)
        return response


@pytest.fixture
def single_claims(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(partitioner, "_MAX_BATCH", 1)


@pytest.mark.usefixtures("single_claims")
def test_joining_ends_in_time_and_claims_the_rest_later() -> None:
    """Each claim of a `SlowClient` takes 0.1 s, so only about 20 of the 40 shards fit into the timeout of 2 s."""
    sandbox = Sandbox()
    began = sandbox.clock.now()

    part = Partitioner(SlowClient(sandbox, number=1), "orders", shards=40, timeout=2).__enter__()
    assert sandbox.clock.now() - began < 2.2
    assert 15 <= len(part.owned) <= 20

    catch_up(part)
    assert sorted(part.owned) == list(range(40))


@pytest.mark.usefixtures("single_claims")
def test_long_series_of_claims_are_interrupted() -> None:
    """A member claims shards for about 1 s at a time, so one step of its background task gets about 10 of them."""
    sandbox = Sandbox()
    first, _ = join_group(sandbox, number=1, shards=40)
    second = Partitioner(SlowClient(sandbox, number=2), "orders", shards=40).__enter__()

    # The first member leaves, so the second has 40 shards to claim, at 0.1 s each.
    close(first)
    following: Any = second._following
    run_blocking(following.follower.next(None))
    assert 5 <= len(second.owned) <= 15, "claiming must pause to check for new members"

    catch_up(second)
    assert len(second.owned) == 40


def test_owned_can_be_read_while_shards_are_claimed(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first member leaves, so the second can claim the shards 0 and 1. `owned` reads the `state` of each shard,
    which is patched to make those claims in the middle of that loop.
    """
    sandbox = Sandbox()
    first, _ = join_group(sandbox, number=1)
    second, _ = join_group(sandbox, number=2)
    catch_up(first)
    catch_up(second)

    close(first)
    state = Shard.state

    def state_after_claims(shard: Shard) -> LeaseState:
        monkeypatch.setattr(Shard, "state", state)
        catch_up(second)  # as another thread might, in the middle of the read
        return shard.state

    monkeypatch.setattr(Shard, "state", property(state_after_claims))

    # The first read is interrupted by the claims, and still returns the earlier state.
    assert sorted(second.owned) == [2, 3]
    assert sorted(second.owned) == [0, 1, 2, 3]


def test_invalid_arguments() -> None:
    client = Client(Sandbox(), number=1)

    for shards in (0, True, "4", 100_001):
        with pytest.raises(UsageError):
            Partitioner(client, "orders", shards)

    for wrong in ({"name": ""}, {"name": b"x"}, {"grace": -1}, {"ttl": 0}):
        with pytest.raises(UsageError):
            Partitioner(client, **{"name": "orders", "shards": 4, **wrong})

    part = Partitioner(client, "orders", shards=4)
    assert part.name == "orders"
    assert part.shards == 4
    with pytest.raises(UsageError):
        part.owned  # noqa: B018  # looking is what fails


def test_iterating_takes_no_shards_unless_the_partitioner_is_open() -> None:
    client = Client(Sandbox(), number=1)
    part = Partitioner(client, "orders", 4)

    with pytest.raises(UsageError, match="not open"):
        next(part.changes())
    assert not client.requests

    part.open()
    part.close()
    with pytest.raises(ClosedError):
        next(part.changes())
