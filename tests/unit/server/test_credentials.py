"""Who a caller is: passwords that many clients send at once, and tokens that another member issued."""

from __future__ import annotations

import asyncio

import bcrypt
import pytest

from coord.server.api.auth import Authenticator
from coord.server.api.concurrency import ConcurrencyApi
from coord.server.api.kv import KvApi
from coord.server.api.lease import LeaseApi
from coord.server.member.credentials import Passwords
from coord.server.member.pending import Pending
from coord.server.transport.handler_table import Context, Identity
from coord.statuses import TOO_MANY_REQUESTS, Refused
from coord.wire import lock_pb2, methods
from coord.wire import rpc_pb2 as pb
from tests.unit.server.test_handlers import Bench, run
from tests.unit.server.test_table import FakeCall, FakeStream


def test_a_right_password_is_hashed_once_for_all_clients(monkeypatch: pytest.MonkeyPatch) -> None:
    checked: list[bytes] = []
    check = bcrypt.checkpw

    def checkpw(password: bytes, hashed: bytes) -> bool:
        checked.append(password)
        return check(password, hashed)

    monkeypatch.setattr(bcrypt, "checkpw", checkpw)
    old, new = (bcrypt.hashpw(word, bcrypt.gensalt(4)) for word in (b"right", b"new"))

    async def main() -> None:
        passwords = Passwords(4)
        assert all(await asyncio.gather(*(passwords.check("right", old) for _ in range(100))))
        assert checked == [b"right"]
        assert not await passwords.check("wrong", old)
        assert not await passwords.check("right", new)
        assert not await passwords.check("", b"")
        assert checked == [b"right", b"wrong", b"right"]

    asyncio.run(main())


def test_few_wrong_passwords_wait_in_front_of_another_user() -> None:
    ann, bob = (bcrypt.hashpw(b"right", bcrypt.gensalt(4)) for _ in range(2))

    async def main() -> None:
        passwords = Passwords(4)
        assert await passwords.check("right", ann)
        guesses = [passwords.check(f"guess {number}", ann) for number in range(100)]
        guesses.append(passwords.check("right", ann))  # a refusal must not tell that a guess is wrong
        *answers, other = await asyncio.gather(*guesses, passwords.check("right", bob), return_exceptions=True)
        assert other is True
        assert answers[:4] == [False] * 4
        assert all(isinstance(each, Refused) and each.status is TOO_MANY_REQUESTS for each in answers[4:])
        assert await passwords.check("right", ann)

    asyncio.run(main())


async def enable_users(bench: Bench) -> None:
    bench.replica.propose(user_add=pb.AuthUserAddRequest(name="root"))
    bench.replica.propose(user_grant_role=pb.AuthUserGrantRoleRequest(user="root", role="root"))
    await bench.replica.propose(auth_enable=pb.AuthEnableRequest())


def test_a_login_on_another_member_is_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(bench: Bench) -> None:
        await enable_users(bench)
        barrier: Pending[None] = Pending()
        monkeypatch.setattr(bench.replica, "read_barrier", lambda: barrier)
        ctx = Context(FakeCall(("token", "new.1")))
        authenticator = Authenticator(bench.replica, None, certificates=False)
        waiting = authenticator.authorize(ctx, bench.table.rows[methods.KV_PUT.path], None)
        assert waiting is not None
        locking = asyncio.create_task(authenticator.identify_first(ctx))  # for the lock service
        await asyncio.sleep(0)
        bench.state.auth.logins.add("new.1", "root")  # the log entry of the login arrives
        barrier.resolve(None)
        waiting.result()
        assert ctx.identity.user == "root"
        assert (await locking).user == "root"

    run(scenario)


def test_nobody_gets_a_lease_from_the_lock_service() -> None:
    async def scenario(bench: Bench) -> None:
        await enable_users(bench)
        authenticator = Authenticator(bench.replica, None, certificates=False)
        kv = KvApi(bench.replica, max_txn_ops=4)
        leases = LeaseApi(bench.replica, bench.member.network.ask_leader, authenticator.identify)
        locks = ConcurrencyApi(kv, leases, bench.state.watch_hub, authenticator.identify_first)
        row = next(row for row in locks.rows() if row.method.path == methods.LOCK.path)
        with pytest.raises(Refused, match="user name is empty"):
            await row.handler(Context(FakeCall()), FakeStream(lock_pb2.LockRequest(name=b"x")))
        assert not len(bench.state.lessor)

    run(scenario)


def test_the_keys_of_a_lease_are_checked_on_a_member_that_is_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(bench: Bench) -> None:
        bench.replica.propose(user_add=pb.AuthUserAddRequest(name="ann"))
        await enable_users(bench)
        barrier: Pending[None] = Pending()
        monkeypatch.setattr(bench.replica, "read_barrier", lambda: barrier)
        leases = LeaseApi(bench.replica, bench.member.network.ask_leader, lambda _: Identity("ann"))
        ctx = Context(FakeCall())
        ctx.identity = Identity("ann")
        answer = leases.time_to_live(ctx, pb.LeaseTimeToLiveRequest(ID=7, keys=True))
        root = Identity("root")  # the log entries arrive
        bench.replica.propose_for(root, lease_grant=pb.LeaseGrantRequest(ID=7, TTL=60))
        await bench.replica.propose_for(root, put=pb.PutRequest(key=b"secret", lease=7))
        barrier.resolve(None)
        with pytest.raises(Refused, match="permission denied"):
            await answer

    run(scenario)
