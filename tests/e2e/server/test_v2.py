"""The v2 API end to end: compared with etcd 3.4, through python-etcd, in a cluster, and with authentication.

`alone` is a single bundled server, and `pair` is one beside an etcd 3.4. `keys(server, method, key, **fields)` sends a
request to /v2/keys and returns the response. A `Call` is a request whose response is read later with `answer()`, which
is how a watch waits.
"""

import json
import shlex
import subprocess
import time
from base64 import b64encode
from contextlib import closing
from http.client import IncompleteRead
from typing import Any

import etcd
import pytest

import coord
from coord.server.__main__ import configure
from tests.conftest import make_server
from tests.support.servers import ServerProcess, leader_of, running, running_cluster
from tests.support.v2_client import Answer, Call, History, Pair, get, keys, run_coord, same
from tests.support.waiting import PATIENCE, in_thread, retry_until_accepted, until

pytestmark = [pytest.mark.process, pytest.mark.filterwarnings(r"ignore:HTTPResponse\.getheader")]  # python-etcd

JSON = {"Content-Type": "application/json"}


@pytest.fixture
def pair():
    with make_server("etcd34", flags=["--enable-v2"]) as theirs, running("bundled") as ours:
        yield Pair(ours, theirs.start())


@pytest.fixture
def alone():
    with running("bundled") as server:
        yield server


# --- Compared with etcd

EXAMPLES = """
/v2/keys/
/v2/keys/message -XPUT -d value="Hello world"
/v2/keys/message
/v2/keys/message -XPUT -d value="Hello etcd"
/v2/keys/message -XDELETE
/v2/keys/foo -XPUT -d value=bar -d ttl=5
/v2/keys/foo -XPUT -d value=bar -d ttl= -d prevExist=true
/v2/keys/foo -XPUT -d ttl=1 -d refresh=true -d prevExist=true
/v2/keys/foo?wait=true&waitIndex=10
/v2/keys/foo
/v2/keys/foo?wait=true&waitIndex=7
/v2/keys/queue -XPOST -d value=Job1
/v2/keys/queue -XPOST -d value=Job2
/v2/keys/queue?recursive=true&sorted=true
/v2/keys/dir -XPUT -d ttl=30 -d dir=true
/v2/keys/dir/asdf -XPUT -d value=inside
/v2/keys/dir -XPUT -d ttl=2 -d dir=true -d prevExist=true
/v2/keys/dir/asdf?wait=true
/v2/keys/foo -XPUT -d value=one
/v2/keys/foo?prevExist=false -XPUT -d value=three
/v2/keys/foo?prevValue=two -XPUT -d value=three
/v2/keys/foo?prevValue=one -XPUT -d value=two
/v2/keys/foo?prevValue=one -XDELETE
/v2/keys/foo?prevIndex=1 -XDELETE
/v2/keys/foo?prevValue=two -XDELETE
/v2/keys/foo_dir/foo -XPUT -d value=bar
/v2/keys/?recursive=true
/v2/keys/foo_dir?dir=true -XDELETE
/v2/keys/foo_dir?recursive=true -XDELETE
/v2/keys/_message -XPUT -d value="Hello hidden world"
/v2/keys/message -XPUT --data-urlencode "value=a=b&c"
/v2/keys/
/v2/keys/_message
/v2/keys/message --head
"""
"""curl arguments, in the order of etcd's v2 API guide."""

UNUSUAL = f"""
/v2/keys -XPUT
/v2/keys?recursive=true -XDELETE
/v2/keys?prevIndex=1 -XDELETE
/v2/keys -XPOST
/v2/keys/a -XPATCH
/v2/keys//a/../b/?x=1&y=2 --path-as-is
/v2/keys//a -XPUT
/v2/keys/a?value=url -XPUT -d value=body -d value=second
/v2/keys/a -XPUT -F value=multipart
/v2/keys/a -XPUT -d value=100%
/v2/keys/a -XPUT -d value=a;b
/v2/keys/a?wait=true -XPUT
/v2/keys/a?wait=true&quorum=true
/v2/keys/a?waitIndex=18446744073709551616
/v2/keys/%C3%BC%20+{"k" * 600} -XPUT -d value={"v" * 30_000}
/v2/keys?recursive=true&sorted=true
/v2/keysx
/v2/stats/self -XPUT
/v2/members/nobody
/v2/members/nobody -XDELETE
/v2/members/1234 -XDELETE
/v2/members -d x
"""


def curl(pair: Pair, line: str) -> list[Answer]:
    """Run curl for both servers at the same time."""
    path, *options = shlex.split(line)
    commands = [["curl", "-si", "--noproxy", "*", server.endpoint + path, *options] for server in pair.servers]
    answers = []
    for process in [subprocess.Popen(command, stdout=subprocess.PIPE) for command in commands]:
        head, _, body = process.communicate(timeout=PATIENCE)[0].decode().partition("\r\n\r\n")
        status, *headers = head.split("\r\n")
        answers.append(Answer(int(status.split()[1]), dict(header.split(": ", 1) for header in headers), body))
    return answers


def shape(document: Any) -> Any:
    """Return the structure of a JSON document: its keys in order, and the types of its values."""
    if isinstance(document, dict):
        return [(name, shape(value)) for name, value in document.items()]
    return [shape(item) for item in document] if isinstance(document, list) else type(document)


@pytest.mark.slow
def test_curl_gets_the_answers_of_etcd(pair):
    """Both servers get the requests from etcd's guide and some malformed ones, and `same` asserts equal responses."""
    for line in filter(None, (EXAMPLES + UNUSUAL).splitlines()):
        ours, theirs = curl(pair, line)
        same(ours, theirs, line)

    # IDs and statistics differ between servers, so only the structure is compared.
    for path in ("/v2/members", "/v2/members/leader", "/v2/stats/self", "/v2/stats/leader", "/v2/stats/store"):
        ours, theirs = curl(pair, path)
        assert shape(ours.json) == shape(theirs.json)
        assert set(ours.headers) == set(theirs.headers)


@pytest.mark.slow
def test_random_histories_get_the_answers_of_etcd(pair):
    """`History` sends the same random requests to both servers, and asserts that the responses are equal."""
    for seed in range(20):
        History(pair, seed).run()

    # The rarer cases must have come up. Error 101 is "Compare failed", and 108 is "Directory not empty".
    assert {"compareAndSwap", "compareAndDelete", "expire", "events", "101", "108"} <= set(pair.seen)


# --- Programs that use it


def python_etcd(server: ServerProcess, **options: Any) -> Any:
    return etcd.Client(port=server.ports[0].number, **options)


def test_python_etcd(alone):
    """The third-party client python-etcd can write, compare, watch, list and lock with the bundled server."""
    client = python_etcd(alone, allow_reconnect=True)
    first = client.write("/nodes/n1", "1", ttl=100)
    assert client.test_and_set("/nodes/n1", "2", "1").value == "2"
    with pytest.raises(etcd.EtcdCompareFailed):
        client.write("/nodes/n1", "3", prevIndex=first.modifiedIndex)

    assert client.refresh("/nodes/n1", ttl=600).ttl == 600
    assert client.watch("/nodes", index=first.modifiedIndex + 1, recursive=True).action == "compareAndSwap"

    client.write("/nodes", "appended", append=True)
    assert [leaf.value for leaf in client.read("/nodes", recursive=True, sorted=True).leaves] == ["appended", "2"]

    client.delete("/nodes", recursive=True)
    assert "/nodes/n1" not in client

    assert client.machines == client.leader["clientURLs"] == [alone.endpoint]

    with etcd.Lock(client, "job"):
        waiter = in_thread(etcd.Lock(client, "job").acquire)
        until(lambda: client.store_stats["watchers"], "the second lock waits")
    acquired = waiter()
    assert acquired


def campaign(server: ServerProcess, name: str, ttl: int) -> bool:
    """Run one round of the classic election: create the key, or refresh it if it is ours. Return whether we lead."""
    if keys(server, "PUT", "/leader", value=name, ttl=ttl, prevExist="false").status == 201:
        return True
    return keys(server, "PUT", "/leader", value=name, ttl=ttl, prevValue=name).status == 200


@pytest.mark.slow
def test_an_election_outlives_its_leader_and_the_leader_of_the_cluster():
    """Candidates a and b compete for the key /leader through two followers. `campaign` creates or refreshes the key.

    Then a stops refreshing it, and the cluster's leader is killed. The key must still expire, so that b wins.
    """
    ttl = 4
    with running_cluster("bundled") as members:
        leader = leader_of(members)
        one, other = (member for member in members if member is not leader)

        # a keeps the key for twice the TTL.
        for _ in range(4):
            assert campaign(one, "a", ttl) is True
            assert campaign(other, "b", ttl) is False
            time.sleep(ttl / 2)

        # The key still has the index of the cluster's first write, 4. One that had expired in between would not.
        assert keys(one, "GET", "/leader").node["createdIndex"] == 4, "the key expired"

        # Only the cluster's leader reports statistics about its followers.
        followers = get(leader, "/v2/stats/leader").json["followers"].values()
        assert len(followers) == 2
        for peer in followers:
            assert peer["counts"]["success"] > 0
            assert peer["latency"]["average"] > 0
        assert get(one, "/v2/stats/leader").status == 403

        waiter = Call(other, "GET", "/v2/keys/leader?wait=true")
        leader.kill()
        assert waiter.answer().json["action"] == "expire"

        assert campaign(other, "b", ttl) is True
        assert campaign(one, "a", ttl) is False


def test_a_stream_continues_after_past_events_and_breaks_when_the_server_stops(alone):
    """A streaming watch starts at the first of two past writes, and goes on with a new one."""
    first, _ = (keys(alone, "PUT", "/a", value=value).node["modifiedIndex"] for value in "12")
    with closing(Call(alone, "GET", f"/v2/keys/a?wait=true&stream=true&waitIndex={first}")) as stream:
        keys(alone, "PUT", "/a", value=3)
        assert [stream.next_event().node["value"] for _ in range(3)] == ["1", "2", "3"]

        # A second watch is abandoned, which leaves only the stream.
        Call(alone, "GET", "/v2/keys/a?wait=true").close()
        until(lambda: get(alone, "/v2/stats/store").json["watchers"] == 1, "the closed watcher is removed")

        # A key that is too deep or too long is refused with error 209, "Invalid field".
        assert {keys(alone, "PUT", key).json["errorCode"] for key in ("/deep" * 101, "/" + "k" * 5000)} == {209}

        alone.stop()
        with pytest.raises(IncompleteRead):
            stream.answer()


# --- The data


def test_keys_and_events_survive_a_crash_a_restore_and_reach_a_new_member(alone, tmp_path):
    """`state` reads all keys, a hidden key and a past event. It must be the same after each of the three steps."""
    keys(alone, "PUT", "/dir/_hidden", value="1", ttl=5000)
    keys(alone, "POST", "/dir", value="2")

    def state(server: ServerProcess) -> list[Answer]:
        paths = ("?recursive=true&quorum=true", "/dir/_hidden", "/dir?wait=true&recursive=true&waitIndex=5")
        return [get(server, f"/v2/keys{path}").normalised() for path in paths]

    before = state(alone)
    alone.crash()
    assert state(alone) == before

    run_coord("snapshot", "save", tmp_path / "saved", "--endpoints", alone.endpoint)
    alone.stop()
    alone.lose_data()
    initial = f"--initial-cluster=default={alone.peer_url}"
    run_coord("snapshot", "restore", tmp_path / "saved", f"--data-dir={alone.data_dir}")
    assert state(alone.start(flags=[initial])) == before

    with ServerProcess("bundled") as new:
        added = Call(alone, "POST", "/v2/members", json.dumps({"peerURLs": [new.peer_url]}), JSON).answer()
        new.start(flags=["--name=new", f"{initial},new={new.peer_url}", "--initial-cluster-state=existing"])
        assert state(new) == before

        # A member cannot be given another member's peer URL.
        taken = json.dumps({"peerURLs": [alone.peer_url]})
        assert Call(new, "PUT", f"/v2/members/{added.json['id']}", taken, JSON).answer().status == 409

        # Without a quorum, only a local read works.
        alone.kill()
        assert keys(new, "GET", "/dir").status == 200

        # Error 300 is "Raft Internal Error".
        assert keys(new, "GET", "/dir", quorum="true").json["errorCode"] == 300


def test_migrate(alone):
    """`coord v2 migrate` copies five v2 keys to v3, except for one that exists there already.

    A copy gets a lease for the shorter of its own TTL and its directory's, which is 1000 s.
    """
    keys(alone, "PUT", "/dir", dir="true", ttl=1000)
    for key, ttl in {"/dir/long": 5000, "/dir/short": 500, "/dir/sub/plain": "", "/_hidden": "", "/taken": ""}.items():
        keys(alone, "PUT", key, value="v2", ttl=ttl)

    migrate = ("v2", "migrate", "--prefix=/old", "--endpoints", alone.endpoint, "-w", "json")
    with coord.connect(alone.endpoint) as client:
        client.put("/old/taken", "v3")
        assert json.loads(run_coord(*migrate)) == {"copied": 4, "existed": 1, "expired": 0}

        # Each key's value, and its lease's TTL rounded to hundreds, or 0 without a lease.
        migrated = {
            item.key: (item.text, item.lease and round(client.lease.time_to_live(item.lease).granted, -2))
            for item in client.scan("/")
        }
        assert migrated == {
            b"/old/_hidden": ("v2", 0),
            b"/old/dir/long": ("v2", 1000),
            b"/old/dir/short": ("v2", 500),
            b"/old/dir/sub/plain": ("v2", 1000),
            b"/old/taken": ("v3", 0),
        }

        assert json.loads(run_coord(*migrate, "--overwrite"))["copied"] == 5


# --- Who may use it


@pytest.mark.parametrize(
    ("flags", "enabled"),
    [
        ("", True),
        ("--listen-client-urls=http://[::1]:1,unix:///socket", True),
        ("--enable-v2=false", False),
        ("--listen-client-urls=http://127.0.0.1:1,http://0.0.0.0:2", False),
        ("--listen-client-http-urls=http://0.0.0.0:2", False),
        ("--listen-client-urls=http://0.0.0.0:2 --enable-v2", True),
    ],
)
def test_it_is_on_by_default_only_for_loopback(flags, enabled):
    """Without --enable-v2, the v2 API is served only if every client URL is on loopback or a Unix socket."""
    config = configure([*flags.split(), "--advertise-client-urls=http://localhost:1"], {})
    assert config.serves_v2(authentication=False) == enabled


def test_with_authentication_it_needs_the_flag_and_the_root_role():
    """`put` returns the HTTP status of a write to the v2 API with these credentials."""

    def put(credentials: str) -> int:
        headers = {"Authorization": f"Basic {b64encode(credentials.encode()).decode()}"}
        return Call(server, "PUT", "/v2/keys/a", "", headers).answer().status

    with running("bundled", flags=["--bcrypt-cost=4"]) as server:
        # Even without authentication, web pages may not use the API.
        assert Call(server, "POST", "/v2/keys/a", "", {"Origin": "http://page.example"}).answer().status == 403
        image = Call(server, "GET", "/v2/keys", "", {"User-Agent": "Mozilla/5.0"}).answer()
        assert "Access-Control-Allow-Origin" not in image.headers, "a page could read it from the browser's cache"

        with coord.connect(server.endpoint) as client:
            for name in ("root", "ann"):
                client.auth.add_user(name, "secret")
            client.auth.grant_role("root", "root")
            client.auth.enable()

        # Authentication turns the API off, unless --enable-v2 is given.
        assert put("root:secret") == 404

        server.stop()
        server.start(flags=["--enable-v2"], wait=False)
        assert retry_until_accepted(lambda: put("root:secret"), refusals=(ConnectionError,)) == 201

        # ann has the right password, but not the root role.
        assert {put(credentials) for credentials in ("root:wrong", "ann:secret", "nobody:", "")} == {401}
        assert {get(server, f"/v2/{path}").status for path in ("keys/a", "members", "machines", "stats/self")} == {401}

        # root can write and watch. A key with a TTL of 0 expires immediately.
        root = python_etcd(server, username="root", password="secret")
        written = root.write("/a", "1", ttl=0)
        assert root.watch("/a", index=written.modifiedIndex + 1).action == "expire"
