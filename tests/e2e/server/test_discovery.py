"""Bootstrapping through a discovery service or DNS, and the fallback of surplus servers to a v2 proxy.

`four` are four servers that have not started yet. If the cluster has three places, the one that is left over becomes a
proxy: `check_three_members_and_a_proxy` asserts that, and that v2 requests work through all four. `check_fails` starts
a server and asserts that it exits with a message. `endpoints(proxy)` lists the members that a proxy knows, and
`keys(server, method, key)` sends a request to /v2/keys.
"""

import asyncio
import json
import socketserver
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from http.client import IncompleteRead

import dns.message
import dns.rcode
import dns.rrset
import pytest

import coord
from coord.server.__main__ import configure
from coord.server.config.errors import ConfigError
from coord.server.peers.discovery import find_founders
from tests.support.servers import ETCD, ServerProcess, leader_of, running, running_cluster
from tests.support.v2_client import Call, get, keys, run_coord
from tests.support.waiting import PATIENCE, in_thread, until

pytestmark = pytest.mark.process

PROXY_READY = "v2 proxy started listening"


@pytest.fixture
def four() -> Iterator[list[ServerProcess]]:
    with ExitStack() as stack:
        yield [stack.enter_context(ServerProcess("bundled", probe=False)) for _ in range(4)]


def start(*servers: ServerProcess, flags: Sequence[str]) -> None:
    """Start the servers, and wait until each is ready as a member or as a proxy."""
    for server in servers:
        server.log_path.unlink(missing_ok=True)
        server.start(flags=flags)
    until(lambda: all(is_ready(server) for server in servers), "ready", seconds=60)


def is_ready(server: ServerProcess) -> bool:
    return PROXY_READY in server.log() or "ready to serve" in server.log()


def endpoints(proxy: ServerProcess) -> list[str]:
    """Return the client URLs of the members that a v2 proxy knows."""
    return get(proxy, "/v2/config/local/proxy").json["endpoints"]


def check_three_members_and_a_proxy(servers: list[ServerProcess]) -> None:
    [proxy] = [server for server in servers if PROXY_READY in server.log()]
    members = {server.endpoint for server in servers if server is not proxy}
    until(lambda: set(endpoints(proxy)) == members, "the proxy knows all members")

    waiter = Call(proxy, "GET", "/v2/keys/greeting?wait=true")
    assert Call(proxy, "PUT", "/v2/keys/greeting", "value=hello").answer().status == 201
    assert waiter.answer().node["value"] == "hello"
    for server in servers:
        assert keys(server, "GET", "/greeting", quorum="true").node["value"] == "hello"
        assert set(get(server, "/v2/machines").body.split(", ")) == members

    assert keys(proxy, "DELETE", "/greeting").status == 200


def check_fails(server: ServerProcess, message: str, *flags: str) -> None:
    """Check that the server exits with code 1 and logs the message."""
    process = server.start(flags=flags).process
    assert process is not None
    assert process.wait(PATIENCE) == 1
    assert message in server.log()


def test_by_url(four):
    """Four servers compete for three places at a discovery URL. After a restart they no longer need the service."""
    with running("bundled") as service:
        flags = ["--discovery", run_coord("discovery", "new", "--size=3", "--endpoints", service.endpoint)]
        start(*four, flags=flags)
    check_three_members_and_a_proxy(four)

    for server in four:
        server.kill()
    start(*four, flags=flags)  # the discovery service is gone
    check_three_members_and_a_proxy(four)


@pytest.mark.slow
def test_by_token_in_etcd_with_authentication(four):
    """The discovery service is a real etcd that requires a password. The first of its two endpoints is dead."""
    with running(ETCD) as service, coord.connect(service.endpoint) as client:
        token = run_coord("discovery", "new", "--v3", "--endpoints", service.endpoint)

        client.auth.add_user("root", "secret")
        client.auth.grant_role("root", "root")
        client.auth.enable()

        flags = [f"--discovery-token={token}", f"--discovery-endpoints=127.0.0.1:1,{service.target}"]
        check_fails(four[0], "authentication failed", *flags, "--discovery-user=root:wrong")
        start(*four, flags=[*flags, "--discovery-user=root", "--discovery-password=secret"])
    check_three_members_and_a_proxy(four)


def test_those_who_registered_first_are_the_founders():
    """Several servers can see the last free place at the same time, and all of them register.

    The order of registration decides, not that of the names: c and b are the founders, and a is left out.
    """
    with running("bundled") as service, coord.connect(service.endpoint) as client:
        url = run_coord("discovery", "new", "--size=2", "--endpoints", service.endpoint)
        client.put("/_etcd/registry/t/_config/size", "2")

        # Three servers register for two places, in both versions of the protocol.
        for member in "cba":
            keys(service, "PUT", f"{url.partition('/v2/keys')[2]}/{member}", value=f"m=http://{member}:1")
            client.put(f"/_etcd/registry/t/members/{member}", f"m=http://{member}:1")

        v3 = ["--discovery-token=t", "--discovery-endpoints", service.endpoint]
        login = ["--discovery-user=root", "--discovery-password=secret"]  # the service has no users
        for flags in (["--discovery", url], v3, [*v3, *login]):
            config = configure([*flags, "--proxy=on"], {})
            assert asyncio.run(find_founders(config)) == [("http://c:1",), ("http://b:1",)]


@contextmanager
def dns_server(name: str, records: list[str]) -> Iterator[str]:
    """Serve the SRV records for one name, and yield the address."""

    class Handler(socketserver.DatagramRequestHandler):
        def handle(self) -> None:
            response = dns.message.make_response(dns.message.from_wire(self.rfile.read()))
            if str(response.question[0].name) == name:
                response.answer.append(dns.rrset.from_text(name, 0, "IN", "SRV", *records))
            else:
                response.set_rcode(dns.rcode.NXDOMAIN)
            self.wfile.write(response.to_wire())

    with socketserver.UDPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()


def test_by_srv_records(four):
    """A fake DNS server lists the peer ports of three of the four servers."""
    records = [f"0 0 {server.ports[1].number} localhost." for server in four[:3]]
    with dns_server("_etcd-server-shop._tcp.example.com.", records) as resolver:
        flags = ["--discovery-srv=example.com", "--discovery-srv-name=shop", f"--discovery-srv-resolver={resolver}"]

        # The records are for plain HTTP, so a member that advertises HTTPS is refused.
        secure = four[0].peer_url.replace("http", "https")
        check_fails(four[0], "has a different scheme", *flags, f"--initial-advertise-peer-urls={secure}")

        start(*four, flags=flags)
    check_three_members_and_a_proxy(four)


@pytest.mark.slow
def test_mistakes_are_reported_and_add_no_member(four):
    """Servers use a discovery URL with two places. Each paragraph is one mistake that an operator can make."""
    first, second, surplus, _ = four
    with running("bundled") as service:
        flag = "--discovery=" + run_coord("discovery", "new", "--size=2", "--endpoints", service.endpoint)

        # A mistyped token.
        check_fails(first, "size key not found", f"{flag}x")

        # A server that has registered comes back under another name.
        first.start(flags=[flag])
        until(lambda: "1 of 2 members have registered" in first.log(), "it reports what it waits for")
        first.stop()
        check_fails(first, "found duplicate id", flag, "--name=other")

        # A third server finds both places taken, and may not become a proxy.
        start(first, second, flags=[flag])
        check_fails(surplus, "cluster is full", flag, "--discovery-fallback=exit")

        # A member's data directory cannot be used for a proxy.
        second.kill()
        check_fails(second, "belongs to a member", flag, "--proxy=on")

        # A member that has lost its data must not found the cluster again.
        second.lose_data()
        second.start(flags=[flag], wait=False)
        until(lambda: "has not admitted this member" in second.log(), "it to wait for a quorum instead of founding")


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--discovery=http://localhost:1", "must be a URL with a token"),
        ("--discovery-token=t", "both --discovery-token and --discovery-endpoints"),
        ("--discovery-srv=example.com --initial-cluster=a=http://a:1", "multiple discovery or bootstrap flags"),
        ("--discovery-srv=example.com", "requires --initial-advertise-peer-urls"),
        ("--proxy=on", "a proxy needs a bootstrap flag"),
    ],
)
def test_invalid_settings(flags, message):
    """Incomplete or contradictory flags for discovery are rejected while the configuration is parsed."""
    with pytest.raises(ConfigError, match=message):
        configure(flags.split(), {})


# --- The proxy


@pytest.mark.slow
def test_the_proxy_follows_the_members_and_remembers_them(four):
    """A v2 proxy is told of one member, which is then replaced. Later paragraphs check what the proxy refuses."""
    proxy, new, *_ = four
    with running("bundled", flags=["--strict-reconfig-check=false", "--initial-cluster-state=new"]) as old:
        initial = f"--initial-cluster=default={old.peer_url}"
        start(proxy, flags=["--proxy=on", initial, "--proxy-refresh-interval=100"])

        # The proxy does not forward the v3 API.
        assert Call(proxy, "POST", "/v3/maintenance/status", "{}").answer().status == 404

        # Replace the only member.
        old_id = get(proxy, "/v2/stats/self").json["id"]
        body = json.dumps({"peerURLs": [new.peer_url]})
        headers = {"Content-Type": "application/json"}
        assert Call(proxy, "POST", "/v2/members", body, headers).answer().status == 201
        start(new, flags=["--name=new", f"{initial},new={new.peer_url}", "--initial-cluster-state=existing"])
        until(lambda: new.endpoint in endpoints(proxy), "the proxy knows the new member")

        assert Call(proxy, "DELETE", f"/v2/members/{old_id}").answer().status == 204
        until(lambda: endpoints(proxy) == [new.endpoint], "the proxy forgets the old member")

    # After a restart, the proxy knows the new member, although its flags name only the old one.
    proxy.stop()
    start(proxy, flags=["--proxy=readonly", initial, "--proxy-refresh-interval=100"])

    # It is now read-only, so it refuses the PUT. The 404 comes from the member, which has no such key.
    assert keys(proxy, "PUT", "/a").status == 501
    assert keys(proxy, "GET", "/a").status == 404

    # A foreign host name, as in a DNS rebinding attack, is refused.
    assert Call(proxy, "GET", "/v2/keys", "", {"Host": "rebound.example"}).answer().status == 421

    # A watch through the proxy lasts as long as its client's connection.
    with closing(Call(proxy, "GET", "/v2/keys/a?wait=true")):
        assert get(new, "/v2/stats/store").json["watchers"] == 1
    until(lambda: not get(new, "/v2/stats/store").json["watchers"], "the watcher ends with its client")

    # No member is left to forward to.
    new.kill()
    assert keys(proxy, "GET", "/a").status == 502

    # A member that advertises the proxy's own URL would cause a loop.
    start(new, flags=[*new.flags, f"--advertise-client-urls={proxy.endpoint}"])
    until(lambda: keys(proxy, "GET", "/a").status == 508, "the proxy refuses its own request")

    # If it advertises its real URL too, the proxy uses that one.
    new.stop()
    start(new, flags=[*new.flags, f"--advertise-client-urls={proxy.endpoint},{new.endpoint}"])
    until(lambda: len(endpoints(proxy)) == 2, "the proxy knows both URLs")
    assert keys(proxy, "GET", "/a").status == 404, "the proxy must try the next endpoint"


@pytest.mark.slow
def test_the_proxy_avoids_failed_members_and_never_repeats_a_write(four):
    """Each POST to /jobs appends an entry, so a repeated write would show as a second one.

    `chosen()` is the member that the proxy tries first.
    """
    proxy = four[0]

    def chosen() -> ServerProcess:
        return {member.endpoint: member for member in members}[endpoints(proxy)[0]]

    with running_cluster("bundled") as members:
        start(proxy, flags=["--proxy=on", f"--initial-cluster=m0={members[0].peer_url}"])
        until(lambda: len(endpoints(proxy)) == 3, "the proxy knows all members")

        # A write to a member that hangs and then dies is not sent to another one.
        hanging = chosen()
        waiter = Call(proxy, "GET", "/v2/keys/a?wait=true")
        hanging.pause()
        write = in_thread(lambda: keys(proxy, "POST", "/jobs"))

        until(lambda: chosen() is not hanging, "the health check finds the member that hangs")
        with pytest.raises((IncompleteRead, ConnectionError)):
            waiter.answer()
        hanging.kill()
        assert "may have been applied" in write().body

        # A write that could not be sent at all goes to another member.
        hanging.start()
        chosen().kill()
        leader_of(members)

        assert keys(proxy, "POST", "/jobs").status == 201
        assert len(keys(proxy, "GET", "/jobs", quorum="true").node["nodes"]) == 1
