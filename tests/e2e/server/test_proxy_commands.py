"""`coord gateway start` and `coord grpc-proxy start` in front of real members. Recipes are in test_proxies.py.

`proxy(kind, endpoints, *flags)` runs one of the two commands and yields its address. The gateway forwards TCP
connections, and the gRPC proxy forwards calls. `watchers(server)` is the number of watches that a member has.
"""

import json
import re
import signal
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path

import grpc
import pytest

import coord
from coord._client.tls import Tls
from coord._wire import lock_pb2, methods
from coord.errors import CoordError, PermissionDenied, RequestRefused
from tests.e2e.support import subprocesses
from tests.support.authority import Authority
from tests.support.etcdctl import Etcdctl, etcdctl
from tests.support.servers import Port, ServerProcess, running, running_cluster
from tests.support.waiting import retry_until_accepted, until

pytestmark = pytest.mark.process

PATIENCE = 60
READY = {"gateway": "ready to proxy client requests", "grpc-proxy": "started gRPC proxy"}
connect = partial(coord.connect, timeout=PATIENCE)


@contextmanager
def proxy(kind: str, endpoints: str, *flags: str) -> Iterator[str]:
    """The address of a running proxy, which must shut down cleanly afterwards."""
    with closing(Port()) as port:
        address = f"127.0.0.1:{port.number}"
        with subprocesses.coord(kind, "start", "--endpoints", endpoints, "--listen-addr", address, *flags) as process:
            process.wait_for(READY[kind], PATIENCE)
            yield address

            process.signal(signal.SIGTERM)
            assert process.wait_for_exit() == 0, process.text
            assert not process.printed_at("Traceback"), process.text


def watchers(server: ServerProcess) -> int:
    """Return the number of watches on a member."""
    with urllib.request.urlopen(f"{server.endpoint}/metrics") as page:
        return int(re.findall(rb"^etcd_debugging_mvcc_watcher_total (\d+)", page.read(), re.M)[0])


@pytest.mark.slow
@pytest.mark.parametrize("kind", READY)
def test_watches_miss_nothing_when_their_member_freezes_or_dies(kind: str) -> None:
    """coord's client and etcdctl watch a key through the proxy. The member with most watches is frozen, later killed.

    After each fault, the key is set to the signal's name through another member.
    """
    with (
        running_cluster("bundled") as members,
        proxy(kind, ",".join(member.target for member in members), "--retry-delay=200ms") as address,
        ExitStack() as stack,
    ):
        ctl = stack.enter_context(closing(Etcdctl(etcdctl(), address)))
        client = stack.enter_context(connect(address))
        watch = stack.enter_context(client.watch("key"))

        # etcdctl sends no pings, so it depends on the proxy to detect a frozen member.
        printing = ctl.start("watch", "key", "--rev=1", "--keepalive-time=1h")

        versions: list[int] = []

        for failure in (signal.SIGSTOP, signal.SIGKILL):
            until(lambda: sum(map(watchers, members)) == 2, "both watch")
            victim = max(members, key=watchers)
            victim.signal(failure)

            with connect(next(member for member in members if member is not victim).endpoint) as direct:
                revision = retry_until_accepted(partial(direct.put, "key", failure.name, timeout=2)).revision

            # Both watchers receive every version. A new server is at revision 1, so the key's version is one less
            # than the revision. etcdctl prints three lines for each.
            while len(versions) < revision - 1:
                versions += [event.item.version for event in watch.next(timeout=PATIENCE).events]
            printing.wait_lines(3 * len(versions))
            victim.resume()

        assert versions == list(range(1, len(versions) + 1))
        assert printing.lines.count("PUT") == len(versions)
        assert printing.lines[-1] == "SIGKILL"


@pytest.mark.parametrize("kind", READY)
def test_a_proxy_refuses_its_own_address_in_any_spelling(kind: str) -> None:
    """The endpoint is the proxy's own address, written as "localhost". It would forward to itself forever."""
    with subprocesses.coord(kind, "start", "--endpoints=localhost:1", "--listen-addr=127.0.0.1:1") as refused:
        assert refused.wait_for_exit(PATIENCE) == 1
        assert refused.printed_at("--endpoints contains --listen-addr")


def test_more_watches_than_one_connection_to_the_member_allows() -> None:
    """The proxy opens a stream to the member for each of 1020 watches, but the member allows 1010 on a connection."""
    with (
        running("bundled", flags=["--max-concurrent-streams=1010"]) as server,
        proxy("grpc-proxy", server.endpoint) as address,
        connect(address) as client,
        ExitStack() as stack,
    ):
        watches = [stack.enter_context(client.watch(f"key{number}")) for number in range(1020)]

        client.put("key1019", "last")
        assert watches[-1].next(timeout=PATIENCE).events[0].item.version == 1


def test_a_namespace_contains_keys_watches_leases_and_locks() -> None:
    """Clients of the proxy see only the keys under in/, without that prefix. The key "out" must stay out of reach."""
    with (
        running("bundled") as server,
        proxy("grpc-proxy", server.endpoint, "--namespace", "in/") as address,
        connect(server.endpoint) as direct,
        closing(Etcdctl(etcdctl(), address)) as ctl,
        grpc.insecure_channel(address) as channel,
    ):
        lease = ctl.grant(600)
        direct.put("out", lease=int(lease, 16))
        ctl("put", "a", "1", f"--lease={lease}")

        assert ctl("txn", stdin='value("a") = "1"\n\nget a\n\n\n').split() == ["SUCCESS", "a", "1"]
        assert ctl("get", "", "--from-key").split() == ["a", "1"]
        assert ctl.start("watch", "", "--prefix", "--rev=1").wait_lines(3) == ["PUT", "a", "1"]
        assert "attached keys([a])" in ctl("lease", "timetolive", lease, "--keys")

        # The proxy lists its own address, so that clients do not bypass it.
        assert json.loads(ctl("member", "list", "-w=json"))["members"][0]["clientURLs"] == [f"http://{address}"]

        # A request to etcd's Lock service for "lock" waits for the holder of "in/lock".
        lock = channel.unary_unary(methods.LOCK.path, methods.LOCK.request.SerializeToString)
        with direct.lock("in/lock", ttl=600):
            waiting = lock.future(lock_pb2.LockRequest(name=b"lock", lease=int(lease, 16)))
            key = f"in/lock/{int(lease, 16):x}"
            until(lambda: direct.get(key), "it waits")
            waiting.cancel()
            until(lambda: not direct.get(key), "it has given up")

        # The server's timestamps of events reach a client of the proxy too.
        with connect(address) as proxied:
            assert {event.clock for event in proxied.history("lock").events} == {"server"}

        assert ctl("del", "", "--from-key") == "1\n"
        assert direct.get("out")


def test_only_the_same_user_shares_watches_and_cached_reads() -> None:
    """`one` and `two` are anonymous clients of the proxy, and `direct` bypasses it."""
    with (
        running("bundled", flags=["--bcrypt-cost=4"]) as server,
        proxy("grpc-proxy", server.endpoint, "--cache-ttl=1h") as address,
        ExitStack() as stack,
    ):
        enter = stack.enter_context
        direct, one, two = (enter(connect(url)) for url in (server.endpoint, address, address))
        watches = [enter(client.watch("key")) for client in (one, two)]
        until(lambda: watchers(server) == 1, "the watches are merged")

        # A serializable read comes from the cache, and misses a write that bypassed the proxy.
        assert one.get("key", serializable=True) is None
        revision = direct.put("key").revision
        assert [watch.next(timeout=PATIENCE).revision for watch in watches] == [revision, revision]
        assert two.get("key", serializable=True) is None
        assert two.get("key")

        # A write through the proxy invalidates the cache.
        revision = one.put("key").revision
        assert two.get("key", serializable=True)
        assert [watch.next(timeout=PATIENCE).revision for watch in watches] == [revision, revision]

        # With authentication, what root has read or watches must reach neither the guest, who has no role, nor an
        # anonymous client.
        for user in ("root", "guest"):
            one.auth.add_user(user, "secret")
        one.auth.grant_role("root", "root")
        one.auth.enable()

        root, guest = (enter(connect(address, user=user, password="secret")) for user in ("root", "guest"))
        assert root.get("key", serializable=True)
        watch = enter(root.watch("key"))

        with pytest.raises(PermissionDenied):
            guest.get("key", serializable=True)
        with pytest.raises(RequestRefused, match="user name is empty"):
            two.get("key", serializable=True)
        with pytest.raises(PermissionDenied):
            enter(guest.watch("key"))

        # root's watch works. That of the anonymous clients has ended with their access.
        revision = root.put("key").revision
        assert watch.next(timeout=PATIENCE).revision == revision
        for anonymous_watch in watches:
            with pytest.raises(RequestRefused, match="user name is empty"):
                anonymous_watch.next(timeout=PATIENCE)
        assert watchers(server) == 1


def test_tls_passes_the_gateway_and_is_used_on_both_sides_of_the_grpc_proxy(tmp_path: Path) -> None:
    """A client reaches the server through the gRPC proxy and then the gateway. Without a certificate, it is refused."""
    authority = Authority(tmp_path / "ca")
    cert, key = authority.issue("server")
    serving = [f"--cert-file={cert}", f"--key-file={key}", f"--trusted-ca-file={authority.ca}"]
    nameless_cert, nameless_key = authority.issue("proxy", subject="O")  # an organization, and no common name
    calling = [f"--cacert={authority.ca}", f"--cert={nameless_cert}", f"--key={nameless_key}"]

    with (
        closing(Port()) as port,
        running("bundled", flags=serving, client_url=f"https://127.0.0.1:{port.number}", probe=False) as server,
        proxy("gateway", server.endpoint, *calling) as gateway,
        proxy("grpc-proxy", gateway, *calling, *serving) as address,
    ):
        with connect(f"https://{address}", tls=authority.tls()) as client:
            assert client.get("key") is None
        with connect(f"https://{address}", tls=Tls(ca=authority.ca)) as stranger, pytest.raises(CoordError):
            stranger.get("key", timeout=1)

    # The proxy refuses to call with a certificate that has a common name: every client could act as that user.
    with subprocesses.coord("grpc-proxy", "start", f"--cert={cert}", f"--key={key}") as named:
        assert named.wait_for_exit(PATIENCE) == 1
        assert named.printed_at("cert has non empty Common Name")
