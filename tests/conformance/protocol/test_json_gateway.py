"""The JSON gateway and the plain HTTP endpoints: one transcript that every server must reproduce.

The requests come from etcd's documentation (dev-guide/api_grpc_gateway), plus common mistakes.

`prefix` is a key that no other test uses, and no key begins with it yet. Where servers differ, `expected(case)` is this
server's entry in the table in differences.py. A test marked `unsafe` is left out on the servers for which that table
says so. `newest_rules` skips a test on etcd before 3.7.

`check(gateway, cases)` sends each `Case` in order and asserts its HTTP status and body. The gateway encodes keys and
values in base64: FOO is "foo" and BAR is "bar". `server.target` is the server's host and port. In an error, the code is
gRPC's, such as 3 for INVALID_ARGUMENT.
"""

import base64
import http.client
import json
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import Any, NamedTuple

import pytest

import coord
from tests.conftest import make_server
from tests.support.authority import Authority
from tests.support.etcdctl import etcdctl
from tests.support.servers import Port, running
from tests.support.waiting import until

pytestmark = pytest.mark.slow  # they start many servers

ANY = sentinel("ANY")  # a value that differs between servers


class Case(NamedTuple):
    """A request and its expected response. Only the revision of the response header is compared."""

    path: str
    body: Any  # sent as JSON unless it is bytes; None for GET
    status: int
    answer: Any


FOO = "Zm9v"
BAR = "YmFy"
PAIR = {"key": FOO, "value": BAR}
KV = {**PAIR, "create_revision": "2", "mod_revision": "2", "version": "1"}
CHANGED = {**KV, "mod_revision": "3", "version": "2"}


def at(revision: int, **fields: Any) -> dict[str, Any]:
    """Return an expected response with this revision in its header."""
    return {"header": {"revision": str(revision)}, **fields}


def refused(code: int, message: Any = ANY) -> dict[str, Any]:
    """Return an expected error with this gRPC code."""
    return {"code": code, "message": message}


KEYS = (
    Case("/v3/kv/put", PAIR, 200, at(2)),
    Case("/v3/kv/range", {"key": FOO}, 200, at(2, kvs=[KV], count="1")),
    Case("/v3/kv/range", {"key": FOO, "range_end": "Zm9w"}, 200, at(2, kvs=[KV], count="1")),
    Case("/v3/kv/range", {"key": FOO, "rangeEnd": "Zm9w", "countOnly": True}, 200, at(2, count="1")),
    Case("/v3/kv/range", {"key": FOO, "sort_order": "DESCEND", "limit": "1", "?": 1}, 200, at(2, kvs=[KV], count="1")),
    Case("/v3/kv/range", {"key": f"{FOO}\n", "count_only": True}, 200, at(2, count="1")),  # as `base64` prints it
    Case("/v3beta/kv/range", {"key": BAR}, 200, at(2)),
    Case(
        "/v3/kv/txn",
        {
            "compare": [{"target": "CREATE", "key": FOO, "createRevision": "2"}],
            "success": [{"requestPut": PAIR}],
        },
        200,
        at(3, succeeded=True, responses=[{"response_put": at(3)}]),
    ),
    Case(
        "/v3/kv/txn",
        {
            "compare": [{"version": "4", "result": "EQUAL", "target": "VERSION", "key": FOO}],
            "success": [{"requestRange": {"key": FOO}}],
        },
        200,
        at(3),
    ),
    Case("/v3/kv/deleterange", {"key": FOO, "prev_kv": True}, 200, at(4, deleted="1", prev_kvs=[CHANGED])),
    Case("/v3/lease/grant", {"ID": 77, "TTL": "600"}, 200, at(4, ID="77", TTL="600")),
    Case("/v3/kv/put", {**PAIR, "lease": 77}, 200, at(5)),
    Case(
        "/v3/lease/timetolive", {"ID": "77", "keys": True}, 200, at(5, ID="77", TTL=ANY, grantedTTL="600", keys=[FOO])
    ),
    Case("/v3/kv/lease/leases", {}, 200, at(5, leases=[{"ID": "77"}])),
    Case("/v3/lease/keepalive", b'{"ID":77} {"ID":"78"}', 200, [at(5, ID="77", TTL="600"), at(5, ID="78")]),
    Case("/v3/kv/lease/revoke", {"ID": "77"}, 200, at(6)),
)
MISTAKES = (
    Case("/v3/kv/put", b"", 400, refused(3, "etcdserver: key is not provided")),
    Case("/v3/kv/put", b'{"key":"Zm9v"', 400, refused(3)),
    Case("/v3/kv/put", b'["Zm9v"]', 400, refused(3)),
    Case("/v3/kv/put", {"key": "key 1", "value": BAR}, 400, refused(3)),
    Case("/v3/kv/range", {"key": FOO, "limit": "many"}, 400, refused(3)),
    Case(
        "/v3/kv/compaction",
        {"revision": 99},
        400,
        refused(11, "etcdserver: mvcc: required revision is a future revision"),
    ),
    Case("/v3/lease/revoke", {"ID": 78}, 404, refused(5, "etcdserver: requested lease not found")),
    Case("/v3/kv/put", {"key": FOO, "value": "A" * 2_900_000}, 429, refused(8)),
)
PAGES = (
    Case("/health", None, 200, {"health": "true", "reason": ""}),
    Case("/health?serializable=true&exclude=NOSPACE", None, 200, {"health": "true", "reason": ""}),
    Case("/health", {}, 405, "Method Not Allowed\n"),
    Case("/livez", None, 200, "ok\n"),
    Case("/livez?verbose", None, 200, "[+]serializable_read ok\nok\n"),
    Case("/readyz?exclude=non_learner", None, 200, "ok\n"),
    Case("/readyz/linearizable_read?verbose", None, 200, "[+]linearizable_read ok\nok\n"),
    Case("/readyz/nothing", None, 404, "404 page not found\n"),
    Case("/", None, 404, "404 page not found\n"),
)


class Http:
    """Requests to one server over one connection."""

    def __init__(self, address: str) -> None:
        self._connection = http.client.HTTPConnection(address, timeout=10)

    def send(self, path: str, body: Any = None, **headers: str) -> http.client.HTTPResponse:
        data = body if body is None or isinstance(body, bytes) else json.dumps(body)
        names = {name.replace("_", "-"): value for name, value in headers.items()}
        self._connection.request("GET" if body is None else "POST", path, data, names)
        return self._connection.getresponse()

    def status(self, path: str, body: Any = None) -> int:
        response = self.send(path, body)
        response.read()
        return response.status

    def close(self) -> None:
        self._connection.close()


@contextmanager
def connected(address: str) -> Iterator[Http]:
    client = Http(address)
    try:
        yield client
    finally:
        client.close()


def without_ids(value: Any) -> Any:
    """Return a response with its headers reduced to the revision."""
    if isinstance(value, list):
        return [without_ids(item) for item in value]
    if not isinstance(value, dict):
        return value
    if "revision" in value.get("header", ()):
        value = {**value, "header": {"revision": value["header"]["revision"]}}
    return {key: item if key == "header" else without_ids(item) for key, item in value.items()}


def read(response: http.client.HTTPResponse) -> Any:
    """Return a response body: text, a JSON value, or a list of stream results."""
    text = response.read().decode()
    if response.status == 200 and response.getheader("Transfer-Encoding") == "chunked":
        return [without_ids(json.loads(line)["result"]) for line in text.splitlines()]
    return without_ids(json.loads(text)) if text.startswith("{") else text


def same(answer: Any, expected: Any) -> bool:
    """Return whether a response equals the expected one, in which `ANY` matches every value."""
    if isinstance(expected, dict) and isinstance(answer, dict):
        return answer.keys() == expected.keys() and all(same(answer[key], expected[key]) for key in expected)
    return expected is ANY or answer == expected


def check(server: Http, transcript: tuple[Case, ...]) -> None:
    """Send each request, and compare its response."""
    for case in transcript:
        response = server.send(case.path, case.body)
        answer = read(response)
        if response.status >= 400 and isinstance(answer, dict):
            answer.pop("error", None)  # see test_fields_of_an_error
        assert response.status == case.status, (case.path, case.body, answer)
        assert same(answer, case.answer) is True, (case.path, case.body, answer)
        if case.path.startswith("/v3"):
            assert response.getheader("Content-Type") == "application/json"


@pytest.fixture
def gateway(fresh_server) -> Iterator[Http]:
    with connected(fresh_server().target) as client:
        yield client


def test_transcript(gateway):
    """On an empty server, the requests in KEYS and then those in MISTAKES get exactly the listed responses."""
    check(gateway, (*KEYS, *MISTAKES))


def test_fields_of_an_error(server, expected):
    """A put without a key provokes an error. Before 3.6, etcd adds a field "error" to "code" and "message"."""
    with connected(server.target) as gateway:
        answer = json.loads(gateway.send("/v3/kv/put", {}).read())
    assert ", ".join(sorted(answer)) == expected("http: fields of an error")


def test_unknown_url_and_method(server, expected):
    """The first status is for a POST to a URL that does not exist, and the second for a GET of a call that
    needs POST.
    """
    with connected(server.target) as gateway:
        statuses = f"{gateway.status('/v3/nothing', {})}, {gateway.status('/v3/kv/put')}"
    assert statuses == expected("http: unknown URL, GET of a call")


def test_pages(server, expected):
    """A healthy server answers the health checks in PAGES, and serves /debug/vars and /version."""
    with connected(server.target) as gateway:
        served = "served" if gateway.status("/livez") == 200 else "missing"
        assert served == expected("http: /livez and /readyz")
        if served == "served":
            check(gateway, PAGES)

        assert gateway.status("/debug/vars") == 200
        assert b'"etcdcluster":"3.' in gateway.send("/version").read()


def test_pages_say_why_the_server_is_unhealthy(newest_rules, gateway):
    """With both alarms active, a check fails and names an alarm unless the request excludes it. Liveness ignores
    alarms.
    """
    for alarm in ("NOSPACE", "CORRUPT"):
        assert gateway.status("/v3/maintenance/alarm", {"action": "ACTIVATE", "memberID": 1, "alarm": alarm}) == 200

    check(
        gateway,
        (
            Case("/health?exclude=CORRUPT", None, 503, {"health": "false", "reason": "ALARM NOSPACE"}),
            Case("/health?exclude=NOSPACE", None, 503, {"health": "false", "reason": "ALARM CORRUPT"}),
            Case("/health?exclude=NOSPACE&exclude=CORRUPT", None, 200, {"health": "true", "reason": ""}),
            Case("/readyz/data_corruption", None, 503, "[-]data_corruption failed: alarm activated: CORRUPT\n\n"),
            Case("/readyz", None, 503, ANY),
            Case("/readyz?exclude=data_corruption", None, 200, "ok\n"),
            Case("/livez", None, 200, "ok\n"),
        ),
    )


def test_a_health_check_with_http2_is_no_success(newest_rules, server):
    """Without TLS, HTTP/2 is only for gRPC, so a plain HTTP/2 request gets 415 (Unsupported Media Type)."""
    curl = ["curl", "-s", "--http2-prior-knowledge", "-w", "%{http_code}", f"{server.endpoint}/health"]
    assert subprocess.run(curl, capture_output=True, check=False).stdout == b"415"


def test_metrics(gateway):
    """Three puts on two keys and one deletion leave one key. Each of these four writes is a proposal and an fsync."""
    for key in (BAR, BAR, FOO):
        gateway.status("/v3/kv/put", {"key": key, "value": BAR})
    gateway.status("/v3/kv/deleterange", {"key": FOO})

    page = gateway.send("/metrics").read().decode()
    found = dict(line.rsplit(maxsplit=1) for line in page.splitlines())

    assert found["etcd_mvcc_put_total"] == "3"
    assert found["etcd_mvcc_delete_total"] == "1"
    assert found["etcd_debugging_mvcc_keys_total"] == "1"
    assert found["etcd_server_has_leader"] == found["etcd_server_leader_changes_seen_total"] == "1"
    assert float(found["etcd_server_proposals_committed_total"]) > 4
    assert float(found["etcd_disk_wal_fsync_duration_seconds_count"]) >= 4
    assert 0 < float(found["process_open_fds"]) < float(found["process_max_fds"])


def test_users(fresh_server):
    """Authentication is enabled through the gateway. After that, a put needs a token in the Authorization header."""
    root = {"name": "root", "password": "secret"}
    with connected(fresh_server("--bcrypt-cost=4").target) as gateway:
        check(
            gateway,
            (
                Case("/v3/auth/user/add", root, 200, at(1)),
                Case("/v3/auth/role/add", {"name": "root"}, 200, at(1)),
                Case("/v3/auth/user/grant", {"user": "root", "role": "root"}, 200, at(1)),
                Case("/v3/auth/enable", {}, 200, at(1)),
                Case("/v3/kv/put", PAIR, 400, refused(3, "etcdserver: user name is empty")),
                Case("/v3/auth/authenticate", {**root, "password": "?"}, 400, refused(3)),
            ),
        )

        token = json.loads(gateway.send("/v3/auth/authenticate", root).read())["token"]
        assert read(gateway.send("/v3/kv/put", PAIR, Authorization=token)) == at(2)


@pytest.mark.parametrize("quote", ["", '"'])
def test_integers_with_a_fraction_or_an_exponent_are_exact(newest_rules, gateway, quote):
    """These lease IDs have more digits than a float holds, so a parser that went through floats would round them."""

    def grant(number: str) -> Any:
        return json.loads(
            gateway.send("/v3/lease/grant", f'{{"TTL":60.0,"ID":{quote}{number}{quote}}}'.encode()).read()
        )

    assert grant("7587869000000000123.0")["ID"] == "7587869000000000123"
    assert grant("7.587869000000001e18")["ID"] == "7587869000000001000"

    # One is not an integer, and the other does not fit in 64 bits.
    for number in ("7587869000000000123.5", "1e999999999"):
        assert grant(number)["code"] == 3


def test_anonymous_callers_cannot_have_large_requests_converted():
    """The body is a large list, which is no valid request. The error is about the missing user and not about the body,
    which shows that the server refused it before converting it.
    """
    with running("bundled", flags=["--bcrypt-cost=4"]) as server:
        with coord.connect(server.endpoint) as client:
            client.auth.add_user("root", "secret")
            client.auth.grant_role("root", "root")
            client.auth.enable()

        for path in ("kv/txn", "lock/lock", "watch", "lease/keepalive", "election/observe", "auth/authenticate"):
            with connected(server.target) as gateway:
                assert b"user name is empty" in gateway.send(f"/v3/{path}", [0] * 5000).read(), path


def test_watch_continues_after_the_body(server, prefix):
    """Each response is sent as one line, as soon as it is available."""
    key = base64.b64encode(prefix).decode()
    with connected(server.target) as watching, connected(server.target) as writing:
        lines = watching.send("/v3/watch", {"create_request": {"key": key}})
        assert json.loads(lines.readline())["result"]["created"] is True

        # The type PUT is the default, so the gateway omits it.
        for path, event_type in (("/v3/kv/put", None), ("/v3/kv/deleterange", "DELETE")):
            writing.send(path, {"key": key}).read()
            (found,) = json.loads(lines.readline())["result"]["events"]
            assert found["kv"]["key"] == key
            assert found.get("type") == event_type


def test_a_client_that_disconnects_ends_its_watch(server, prefix):
    """The HTTP client closes its connection without cancelling. The server's count of cancelled Watch calls
    must rise.
    """
    streams = 'grpc_server_handled_total{grpc_code="Canceled",grpc_method="Watch"'
    with connected(server.target) as other:

        def ended() -> float:
            lines = other.send("/metrics").read().decode().splitlines()
            return sum(float(line.split()[-1]) for line in lines if line.startswith(streams))

        before = ended()
        with connected(server.target) as watching:
            watching.send("/v3/watch", {"create_request": {"key": FOO}}).readline()
        until(lambda: ended() > before, "the watch to end")


def test_malformed_request_of_a_stream(server, expected):
    """The lease ID is not a number. The bundled server responds with 400, while etcd reports no error."""
    with connected(server.target) as gateway:
        response = gateway.send("/v3/lease/keepalive", {"ID": "one"})
        reported = "refused" if response.status == 400 else "ignored"
        assert reported == expected("http: malformed request of a stream")


def test_large_request_of_a_stream(server, expected):
    """The request has 400 kB. The bundled server refuses it, because converting it would delay other clients."""
    with connected(server.target) as gateway:
        status = gateway.send("/v3/watch", {"create_request": {"key": FOO * 100_000}}).status
    assert {200: "answered", 429: "refused"}[status] == expected("http: request of a stream above 64 KiB")


def test_request_with_many_values(server, expected):
    """The bundled server refuses more than 20,000 JSON values, because converting them would delay other clients."""
    with connected(server.target) as gateway:
        status = gateway.status("/v3/kv/range", {"key": FOO, "unknown": [0] * 21_000})
    assert {200: "answered", 429: "refused"}[status] == expected("http: request with more than 20,000 JSON values")


def test_websocket(server, expected):
    """etcd upgrades a watch to a WebSocket. The bundled server refuses, because its streams work with plain HTTP."""
    upgrade = {"Connection": "Upgrade", "Upgrade": "websocket", "Sec_WebSocket_Version": "13"}
    with connected(server.target) as gateway:
        status = gateway.send("/v3/watch", Sec_WebSocket_Key="dGhlIHNhbXBsZSBub25jZQ==", **upgrade).status
    assert {101: "accepted", 501: "refused"}[status] == expected("http: WebSocket")


def test_the_gateway_can_be_switched_off(fresh_server):
    with connected(fresh_server("--enable-grpc-gateway=false").target) as gateway:
        assert gateway.status("/v3/kv/put", PAIR) == 404
        assert gateway.status("/version") == 200


@pytest.mark.parametrize("header", ["Host", "Origin"])
def test_web_pages_cannot_use_a_local_server(server, expected, header):
    """A browser sends a foreign Host after DNS rebinding, and a foreign Origin with a cross-origin request. The bundled
    server refuses both on a loopback address, while etcd answers.
    """
    with connected(server.target) as gateway:
        page = {"Host": "evil.example"} if header == "Host" else {"Origin": "http://evil.example"}
        status = gateway.send("/v3/kv/range", {"key": FOO}, **page).status
    assert {200: "answered", 403: "refused", 421: "refused"}[status] == expected("http: web page, loopback address")


@pytest.mark.unsafe("http: addresses of its own")
def test_settings(fresh_server):
    """Separate addresses for HTTP and metrics; allowed hosts and origins."""
    origin = "http://good.example:8080"
    with closing(Port()) as http_port, closing(Port()) as metrics_port:
        http_address = f"127.0.0.1:{http_port.number}"
        metrics_address = f"127.0.0.1:{metrics_port.number}"
        urls = (f"--listen-client-http-urls=http://{http_address}", f"--listen-metrics-urls=http://{metrics_address}")
        server = fresh_server(*urls, f"--cors={origin}", "--host-whitelist=good.example,127.0.0.1")
        with (
            connected(http_address) as gateway,
            connected(metrics_address) as metrics,
            connected(server.target) as grpc,
        ):
            # The HTTP address serves the gateway: a put, and a read of it.
            check(gateway, KEYS[:2])
            assert b"grpc_server_handled_total" in metrics.send("/metrics").read()
            assert [metrics.send(path).read()[:4] for path in ("/livez", "/version")] == [b"ok\n", b"404 "]

            # The client address now serves only gRPC.
            with pytest.raises((http.client.HTTPException, ConnectionError)):
                grpc.send("/version")

            allowed = gateway.send("/version", Host="good.example:80", Origin=origin)
            assert allowed.status == 200
            assert allowed.getheader("Access-Control-Allow-Origin") == origin
            allowed.read()

            # This host is not in the whitelist.
            stranger = gateway.send("/version", Host="localhost")
            assert stranger.status == 421
            assert b"the Host header was unrecognized" in stranger.read()


def test_bad_clients_do_not_affect_others(server):
    """The clients send a partial request and stall, or send something other than HTTP."""
    begin = b"POST /v3/kv/txn HTTP/1.1\r\nHost: localhost\r\nContent-Length: 3000000\r\n\r\n"
    host, _, port = server.target.partition(":")
    with connected(server.target) as other, ExitStack() as stack:
        # 100 connections, each of which stops in the middle of a request.
        for sent in [begin[:40], begin, begin + b'{"compare":[' + b"{}," * 9000, b"\0" * 1000] * 25:
            client = stack.enter_context(socket.create_connection((host, int(port))))
            client.sendall(sent)
        assert other.status("/v3/kv/put", PAIR) == 200


@pytest.mark.real_etcd
def test_tls(server_kind, tmp_path):
    """curl and etcdctl use the same address. curl would negotiate HTTP/2, and gRPC needs it."""
    authority = Authority(tmp_path / "ca")
    cert, key = authority.issue("server")
    with make_server(server_kind, flags=[f"--cert-file={cert}", f"--key-file={key}"], probe=False) as server:
        server.endpoint = server.endpoint.replace("http:", "https:")
        server.start()

        curl = [
            "curl",
            "-sS",
            "--retry",
            "9",
            "--retry-connrefused",
            "--cacert",
            str(authority.ca),
            "-d",
            json.dumps(PAIR),
        ]

        for version in ("--http1.1", "--http2"):
            answer = subprocess.run([*curl, version, f"{server.endpoint}/v3/kv/put"], capture_output=True, check=True)
            assert json.loads(answer.stdout)["header"]["revision"]

        words = [
            etcdctl(),
            f"--endpoints={server.endpoint}",
            f"--cacert={authority.ca}",
            "get",
            "foo",
            "--print-value-only",
        ]
        assert subprocess.run(words, capture_output=True, check=True).stdout == b"bar\n"
