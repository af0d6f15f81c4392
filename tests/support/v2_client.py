"""A client of the v2 API, and random histories that compare this server with etcd 3.4.

    python -m tests.support.v2_client --histories 500

Both servers get the same requests. Status, headers and body must match exactly, except for the Raft index and term, the
cluster ID and timestamps. Listings that etcd returns in random order are sorted first.
"""

import argparse
import http.client
import json
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Mapping
from contextlib import closing
from random import Random
from typing import Any, NamedTuple
from urllib.parse import urlencode

from tests.support.servers import ServerProcess, running
from tests.support.waiting import PATIENCE, until

FORM = {"Content-Type": "application/x-www-form-urlencoded"}

_VARYING_HEADERS = ("Date", "X-Raft-Index", "X-Raft-Term", "X-Etcd-Cluster-Id")


class Answer(NamedTuple):
    """An HTTP response, or one event of a watch."""

    status: int
    headers: dict[str, str]
    body: str

    @property
    def json(self) -> Any:
        return json.loads(self.body)

    @property
    def node(self) -> Any:
        return self.json["node"]

    def normalised(self) -> Answer:
        """Return the response without the parts that may differ between two correct servers."""
        body = re.sub(r'"expiration":"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d*[1-9])?Z"', '"expiration":"…"', self.body)
        body = re.sub(r',"ttl":(-?\d+)', _rounded_ttl, body)

        headers = dict(self.headers)
        for name in _VARYING_HEADERS:
            if name in headers:
                headers[name] = "…"

        # Times have varying lengths, and long bodies are sent in chunks.
        if body != self.body:
            framing = headers.pop("Content-Length", None) or headers.pop("Transfer-Encoding")
            assert framing

        return Answer(status=self.status, headers=headers, body=body)


def _rounded_ttl(field: re.Match[str]) -> str:
    """Round a `ttl` field to thousands of seconds, and drop it if that gives 0.

    The remaining time depends on the clock. Long TTLs are multiples of 1000 s, so they are still compared.
    """
    seconds = round(int(field[1]), -3)
    if not seconds:
        return ""
    return f',"ttl":{seconds}'


class Call:
    """A request whose response has begun. By then, the server has registered a watcher."""

    def __init__(
        self, server: ServerProcess, method: str, path: str, body: str = "", headers: Mapping[str, str] = FORM
    ) -> None:
        self._connection = http.client.HTTPConnection(server.target, timeout=PATIENCE)
        try:
            self._connection.request(method, path, body.encode() or None, dict(headers))
            self.response = self._connection.getresponse()
        except BaseException:
            self.close()
            raise

    def answer(self) -> Answer:
        """Read the whole response, and close the connection."""
        with closing(self):
            return self._with_body(self.response.read())

    def next_event(self) -> Answer:
        """Read one event of a watch. Its body is empty if the response has ended."""
        return self._with_body(self.response.readline())

    def _with_body(self, body: bytes) -> Answer:
        return Answer(status=self.response.status, headers=dict(self.response.getheaders()), body=body.decode())

    def close(self) -> None:
        self._connection.close()


def get(server: ServerProcess, path: str) -> Answer:
    return Call(server, "GET", path).answer()


def keys(server: ServerProcess, method: str, key: str, **fields: object) -> Answer:
    return Call(server, method, f"/v2/keys{key}?{urlencode(fields)}").answer()


def run_coord(*words: object) -> str:
    """Run the `coord` command and return its output."""
    return subprocess.check_output([sys.executable, "-m", "coord", *map(str, words)], text=True, timeout=60).strip()


def _sorted(answer: Answer) -> Answer:
    """Return the response with the children of every directory sorted by key."""

    def sort(node: dict[str, Any]) -> dict[str, Any]:
        node.get("nodes", []).sort(key=lambda child: child["key"])
        return node

    return answer._replace(body=json.dumps(json.loads(answer.body, object_hook=sort)))


def same(ours: Answer, theirs: Answer, request: object) -> Answer:
    """Assert that both servers gave the same response, and return it."""
    actual = ours.normalised()
    expected = theirs.normalised()

    # etcd lists a directory in random order, unless the request asks for sorting.
    if '"nodes":' in expected.body and "sorted=true" not in str(request):
        actual = _sorted(actual)
        expected = _sorted(expected)

    assert actual == expected, f"{request}\ncoord: {actual}\netcd:  {expected}"
    return theirs


class Pair:
    """A coord server and an etcd server that have received the same requests since startup."""

    def __init__(self, ours: ServerProcess, theirs: ServerProcess) -> None:
        self.servers = (ours, theirs)
        self.seen: Counter[str] = Counter()  # requests, events, and responses by action or error code

        # etcd stores its version shortly after startup, which consumes an index.
        until(lambda: "not_decided" not in get(theirs, "/version").body, "etcd knows its version")

    def begin(self, *request: Any) -> tuple[Call, Call]:
        """Send a request to both servers. The arguments are those of `Call`, after the server."""
        self.seen["requests"] += 1
        ours, theirs = self.servers
        return Call(ours, *request), Call(theirs, *request)

    def ask(self, *request: Any) -> Answer:
        """Send a request to both servers, assert that the responses match, and return etcd's."""
        ours, theirs = self.begin(*request)
        answer = same(ours.answer(), theirs.answer(), request)

        self.seen.update(re.findall(r'^\{"(?:action|errorCode)":"?(\w+)', answer.body))
        return answer


class History:
    """Random requests under a private directory, with active watchers."""

    NAMES = ("a", "a", "ab", "b", "_h")
    VALUES = ("1", "2", "", 'ü <&> "\\\n+;%[]')

    def __init__(self, pair: Pair, seed: int) -> None:
        self._pair = pair
        self._random = Random(seed)
        self._root = f"/v2/keys/history{seed}."
        self._index = pair.ask("PUT", self._root, "dir=true").node["modifiedIndex"]
        self._written: list[dict[str, Any]] = []
        self._watchers: list[tuple[str, Call, Call]] = []

    def run(self, requests: int = 60) -> None:
        kinds = (self._write, self._delete, self._get, self._watch)
        steps = self._random.choices(kinds, weights=(6, 2, 2, 1), k=requests)

        # One expiry, somewhere in the second half.
        steps.insert(self._random.randrange(requests // 2, requests), self._expire)

        for step in steps:
            step()

        self._pair.ask("GET", f"{self._root}?recursive=true&sorted=true")
        self._end_watchers()

    def _key(self) -> str:
        depth = self._random.randint(1, 3)
        names = self._random.choices(self.NAMES, k=depth)
        return "/".join((self._root, *names))

    def _some(self, **options: tuple[float, tuple[object, ...]]) -> dict[str, object]:
        """Choose fields by their probabilities, and one of the values for each. A few values are invalid."""
        random = self._random
        fields: dict[str, object] = {}
        for name, (probability, values) in options.items():
            if random.random() < probability:
                fields[name] = random.choice(values)

        for name in fields:
            if random.random() < 0.02:
                fields[name] = "-1"
        return fields

    def _target(self) -> tuple[str, dict[str, object]]:
        """Choose a key and conditions, often those of a recent write."""
        node: dict[str, Any] = {}
        if self._written and self._random.random() < 0.5:
            node = self._random.choice(self._written[-4:])

        indexes = (node.get("modifiedIndex", 0), self._index)
        values = (node.get("value", "1"), "2")
        conditions = self._some(prevIndex=(0.2, indexes), prevValue=(0.2, values))

        if node:
            return f"/v2/keys{node['key']}", conditions
        return self._key(), conditions

    def _write(self) -> None:
        key, fields = self._target()
        fields |= self._some(refresh=(0.15, ("true",)), prevExist=(0.35, ("true", "true", "false")))

        # A valid refresh has a TTL and no value.
        ttls = (1000, 5000, "")
        if "refresh" in fields:
            fields |= self._some(value=(0.1, self.VALUES), ttl=(0.9, ttls))
        else:
            fields |= self._some(value=(0.8, self.VALUES), ttl=(0.3, ttls))
        fields |= self._some(dir=(0.2, ("true",)), noValueOnSuccess=(0.05, ("true",)))

        method = "POST" if self._random.random() < 0.1 else "PUT"
        answer = self._pair.ask(method, key, urlencode(fields))
        if "node" in answer.json:
            self._written.append(answer.node)
            self._index = answer.node["modifiedIndex"]

    def _delete(self) -> None:
        key, fields = self._target()
        fields |= self._some(dir=(0.4, ("true",)), recursive=(0.3, ("true",)))
        self._pair.ask("DELETE", f"{key}?{urlencode(fields)}")

    def _get(self) -> None:
        fields = self._some(recursive=(0.5, ("true", "0")), sorted=(0.6, ("true",)), quorum=(0.3, ("true",)))
        key = self._random.choice((self._root, self._key()))
        self._pair.ask("GET", f"{key}?{urlencode(fields)}")

    def _watch(self) -> None:
        # The servers keep 1,000 events, so start near either end of that history.
        indexes = tuple(max(1, self._index + offset) for offset in (-1001, -1000, -999, -20, -5, -1, 0, 1, 2))
        fields = self._some(waitIndex=(0.5, indexes))
        if not fields:
            fields = self._some(stream=(0.5, ("true",)))
        fields |= self._some(recursive=(0.6, ("true",)))

        key = self._random.choice((self._root, self._key(), self._key()))
        path = f"{key}?wait=true&{urlencode(fields)}"
        ours, theirs = self._pair.begin("GET", path)
        self._watchers.append((path, ours, theirs))

    def _expire(self) -> None:
        """Let a key or a directory expire. Nothing is written in the meantime: the servers check at different times."""
        # Give an existing node a TTL of 0. After a miss, try to create the next candidate first.
        key = self._key()
        while True:
            answer = self._pair.ask("PUT", key, "ttl=0&prevExist=true")
            if "node" in answer.json:
                break
            key = self._key()
            self._pair.ask("PUT", key)

        # Wait for the expiry on each server, and then compare the events.
        watch_path = f"{key}?wait=true&waitIndex={answer.node['modifiedIndex'] + 1}"
        for server in self._pair.servers:
            get(server, watch_path)
        self._pair.ask("GET", watch_path)

    def _end_watchers(self) -> None:
        """Create each watched key and delete everything, so that all watchers get a last event."""
        self._pair.ask("DELETE", f"{self._root}?recursive=true")
        watched_keys = [path.partition("?")[0] for path, _, _ in self._watchers]
        for key in (self._root, *watched_keys):
            self._pair.ask("PUT", key, "dir=true")
        last_event = self._pair.ask("DELETE", f"{self._root}?recursive=true").body

        # Compare each watcher's events, up to that deletion or the end of its response.
        for path, ours, theirs in self._watchers:
            with closing(ours), closing(theirs):
                while True:
                    event = same(ours.next_event(), theirs.next_event(), path)
                    if event.body in (last_event, ""):
                        break
                    self._pair.seen["events"] += 1


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--histories", type=int, default=500)
    parser.add_argument("--seed", type=int, default=0, help="of the first history")
    options = parser.parse_args()

    with running("bundled") as ours, running("etcd34", flags=["--enable-v2"]) as theirs:
        pair = Pair(ours, theirs)
        for seed in range(options.seed, options.seed + options.histories):
            print(f"seed {seed}", end="\r", flush=True)
            History(pair, seed).run()

    print(f"{options.histories} histories with the same answers: {dict(sorted(pair.seen.items()))}")


if __name__ == "__main__":
    main()
