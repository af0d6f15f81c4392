"""Users, roles and tokens in the state machine.

`Machine` wraps the state machine (`sm`) of one member, in memory. `apply` applies a command as if it came from the log,
and `restarted` loads a new one from the stored data. `with refusal(status)` expects `Refused` with that status.
`keys(*ranges)` is the set of sample keys in these ranges.
"""

from collections.abc import Iterable
from contextlib import nullcontext
from itertools import product
from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from coord._wire import auth_pb2, statuses
from coord._wire import rpc_pb2 as pb
from coord.server.state.auth import MAX_NAME_BYTES, Logins
from coord.server.state.entry_pb2 import Envelope
from coord.server.state.key_ranges import KeyRanges
from coord.server.state.machine import StateMachine
from coord.server.state.ranges import OPEN_END, bounds
from tests.server.state.machine import Machine, refusal

type KeyRange = tuple[bytes, bytes]
KEYS = st.text("abc", min_size=1, max_size=2).map(str.encode)
RANGES = st.tuples(KEYS, KEYS | st.sampled_from((b"", OPEN_END)))
# The keys that begin with "d" are after all bounded ranges.
SAMPLE = [bytes(key) for size in (1, 2, 3) for key in product(b"\0abcd", repeat=size)]


def keys(*ranges: KeyRange) -> set[bytes]:
    """Return the keys of `SAMPLE` that are in any of these ranges."""
    spans = [bounds(*key_range) for key_range in ranges]
    return {key for key in SAMPLE for start, end in spans if start <= key and (end is None or key < end)}


@given(st.lists(RANGES, max_size=6), RANGES)
def test_a_range_is_permitted_if_all_its_keys_are(granted: list[KeyRange], wanted: KeyRange) -> None:
    """Several granted ranges may cover the wanted one only together. The answer is checked key by key on a sample."""
    # An empty range, which ends before it starts, is not checked.
    if keys(wanted):
        permitted = KeyRanges(bounds(*key_range) for key_range in granted).contain(*bounds(*wanted))
        assert permitted == (keys(wanted) <= keys(*granted))


def test_users_and_roles_survive_a_restart() -> None:
    machine = Machine()
    assert (machine.sm.auth.enabled, machine.sm.auth.revision) == (False, 1)  # as in a directory from an older version

    machine.apply(user_add=pb.AuthUserAddRequest(name="root", hashedPassword="aGFzaA=="))
    machine.apply(user_grant_role=pb.AuthUserGrantRoleRequest(user="root", role="root"))
    machine.apply(role_add=pb.AuthRoleAddRequest(name="r"))
    machine.apply(role_grant_permission=pb.AuthRoleGrantPermissionRequest(name="r", perm=auth_pb2.Permission(key=b"k")))
    machine.apply(auth_enable=pb.AuthEnableRequest())

    before = machine.sm.auth
    after = machine.restarted().sm.auth
    assert after.enabled is True

    # Each of the four changes to users and roles raised the revision. Enabling authentication did not.
    assert after.revision == 5

    # The request had the hash in base64.
    assert after.password_of("root") == b"hash"
    assert after.user("root") == before.user("root")
    assert after.role("r") == before.role("r")


def test_names_that_the_database_cannot_store() -> None:
    """A name of `MAX_NAME_BYTES` is accepted. A longer one is refused before it reaches the database."""
    machine = Machine()
    machine.apply(user_add=pb.AuthUserAddRequest(name="x" * MAX_NAME_BYTES))
    with refusal(statuses.REQUEST_TOO_LARGE):
        machine.apply(role_add=pb.AuthRoleAddRequest(name="x" * (MAX_NAME_BYTES + 1)))


def test_use_keeps_a_token_alive_and_time_ends_it() -> None:
    """A token expires 10 seconds after its last use. `use` returns the token's user, or None if it is not valid."""
    now = [0.0]
    logins = Logins(now=lambda: now[0], ttl=10.0)
    logins.add("used", "ann")
    logins.add("idle", "ann")
    logins.add("other", "bob")

    now[0] = 9.0
    assert logins.use("used") == "ann"

    now[0] = 10.0
    assert [logins.use(token) for token in ("used", "idle", "unknown")] == ["ann", None, None]

    # Removing a user ends only that user's tokens.
    logins.add("new", "bob")
    logins.remove("ann")
    assert [logins.use(token) for token in ("used", "new")] == [None, "bob"]


def with_lease(attached: Iterable[bytes], granted: Iterable[KeyRange]) -> StateMachine:
    """A state in which lease 7 has these keys, and the user ann may write the key "own" and these ranges."""
    state = Machine().sm  # without the slow checks of `Machine.apply`
    state.apply(Envelope(lease_grant=pb.LeaseGrantRequest(ID=7, TTL=60)))
    for key in attached:
        state.apply(Envelope(put=pb.PutRequest(key=key, lease=7)))

    for name in ("root", "ann"):
        state.apply(Envelope(role_add=pb.AuthRoleAddRequest(name=name)))
        state.apply(Envelope(user_add=pb.AuthUserAddRequest(name=name)))
        state.apply(Envelope(user_grant_role=pb.AuthUserGrantRoleRequest(user=name, role=name)))
    for key, end in ((b"own", b""), *granted):
        permission = auth_pb2.Permission(permType=auth_pb2.Permission.WRITE, key=key, range_end=end)
        state.apply(Envelope(role_grant_permission=pb.AuthRoleGrantPermissionRequest(name="ann", perm=permission)))
    state.apply(Envelope(auth_enable=pb.AuthEnableRequest()))
    return state


PUT_WITH_LEASE = pb.PutRequest(key=b"own", lease=7)


@given(
    st.lists(RANGES.filter(lambda key_range: bool(keys(key_range))), max_size=4), st.sampled_from(SAMPLE), st.booleans()
)
def test_a_put_needs_permission_for_all_keys_of_its_lease(granted: list[KeyRange], extra: bytes, in_txn: bool) -> None:
    """Ann puts her own key with lease 7, directly or in a transaction.

    At first the lease has only keys in the ranges that are `granted` to her, so the put succeeds; a refusal would
    raise.
    """
    state = with_lease(attached=keys(*granted), granted=granted)
    body: dict[str, Any] = (
        {"txn": {"success": [{"request_put": PUT_WITH_LEASE}]}} if in_txn else {"put": PUT_WITH_LEASE}
    )
    state.apply(Envelope(user="ann", **body))

    # Root attaches another key. Ann may then use the lease only if she may write that key too.
    state.apply(Envelope(user="root", put=pb.PutRequest(key=extra, lease=7)))
    with nullcontext() if extra in keys(*granted) else refusal(statuses.PERMISSION_DENIED_STATUS):
        state.apply(Envelope(user="ann", **body))

    # Once that key is gone, she may use the lease again.
    state.apply(Envelope(user="root", delete_range=pb.DeleteRangeRequest(key=extra)))
    state.apply(Envelope(user="ann", **body))


def test_the_check_of_a_lease_does_not_visit_all_its_keys() -> None:
    """A put with a lease needs permission for all of the lease's keys. Here there are 2000, in two granted ranges.

    The keys count how often they are compared. Checking each of them for every put would need thousands of comparisons.
    """
    visits = 0

    class Key(bytes):
        def __lt__(self, other: bytes) -> bool:
            nonlocal visits
            visits += 1
            return bytes(self) < bytes(other)

        def __ge__(self, other: bytes) -> bool:
            return not self < other

    state = with_lease(attached=(), granted=[(b"a/", b"a0"), (b"m/", b"m0")])
    for number in range(2000):
        prefix = b"m/" if number % 2 else b"a/"
        state.lessor.attach(7, Key(prefix + b"%d" % number))

    # The first check sorts the keys of the lease, and is not counted.
    state.apply(Envelope(user="ann", put=PUT_WITH_LEASE))

    # Count the comparisons of keys that two further puts need.
    visits = 0
    state.apply(Envelope(user="ann", txn={"success": [{"request_put": PUT_WITH_LEASE}]}))
    state.apply(Envelope(user="ann", put=PUT_WITH_LEASE))
    assert 0 < visits < 200
