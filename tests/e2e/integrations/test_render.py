"""coord render, with HAProxy and nginx under load.

The configurations are the templates in docs/integrations/render.md, but with retries disabled, so any request sent to
an instance that has closed its port fails.

An `Instance` is a registered HTTP server that responds with its port. A `Proxy` runs HAProxy or nginx together with the
`coord render` that configures it; `lists` looks for an instance in its file, and `hashes` returns the configurations
that were checked or reloaded. A `Visitor` keeps sending requests to a proxy, and records each response or error.
"""

import http.client
import json
import os
import re
import shlex
import shutil
import signal
import socket
import sys
import threading
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import NamedTuple, Self

import pytest

import coord
from tests.e2e.integrations.web import gunicorn, write
from tests.e2e.support.subprocesses import Subprocess
from tests.support.servers import ROOT, Port, ServerProcess
from tests.support.waiting import until

INSTANCE = """
import http.server, signal, sys, threading
import coord

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        body = str(server.server_port).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass

class Server(http.server.ThreadingHTTPServer):
    daemon_threads = False  # so that it waits for running requests at the end
    request_queue_size = 100

signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
server = Server(("127.0.0.1", 0), Handler)
threading.Thread(target=server.serve_forever, args=(0.05,)).start()
with coord.connect(sys.argv[1], timeout=20) as client:
    with client.register("orders", f"127.0.0.1:{server.server_port}", ttl=int(sys.argv[2])):
        print("port", server.server_port, flush=True)
        signal.sigwait({signal.SIGTERM})
input()  # drains: the test says how long, because a fixed time would be too short on a slow machine
server.shutdown()
server.server_close()
"""


class Instance(Subprocess):
    """An HTTP server that registers itself and responds with its port."""

    def __init__(self, endpoint: str, ttl: int = 20) -> None:
        super().__init__(sys.executable, "-c", INSTANCE, endpoint, str(ttl), pipe_stdin=True, stdout_only=True)

    @property
    def port(self) -> str:
        """Wait until the instance is registered, and return its port."""
        self.wait_for("port")
        return re.findall(r"^port (\d+)$", self.stdout.text, re.M)[0]


class Kind(NamedTuple):
    """A kind of proxy, run in a test directory.

    Attributes:
        start: The command that starts it.
        check: The command that checks a configuration.
        reload: The signal that reloads its configuration.
        changes: Substitutions applied to the documented template.
    """

    start: str
    check: str
    reload: signal.Signals
    changes: dict[str, str]


KINDS = {
    "HAProxy": Kind(
        "haproxy -W -db -f HAProxy.conf",
        "haproxy -c -f {}",
        signal.SIGUSR2,
        {"bind :80": "bind 127.0.0.1:PORT", "retries 3": "retries 0", "option redispatch 1": "no option redispatch"},
    ),
    "nginx": Kind(
        "nginx -p . -e stderr -c nginx.conf",
        "nginx -p . -e stderr -t -c {}",
        signal.SIGHUP,
        {
            "events {}": "daemon off; pid nginx.pid; events {}",
            "listen 80;": "listen 127.0.0.1:PORT; proxy_next_upstream off; access_log off; client_body_temp_path body; "
            "proxy_temp_path proxy; fastcgi_temp_path fastcgi; uwsgi_temp_path uwsgi; scgi_temp_path scgi;",
        },
    ),
}
FOLDERS = f"{os.environ['PATH']}{os.pathsep}/usr/sbin"


def in_folder(folder: Path, *arguments: str) -> Subprocess:
    return Subprocess("sh", "-c", f"cd {folder} && exec {shlex.join(arguments)}", environment={"PATH": FOLDERS})


class Proxy:
    """A proxy in front of the instances, and the `coord render` that configures it."""

    def __init__(self, name: str, endpoint: str, folder: Path, changes: dict[str, str] | None = None) -> None:
        if shutil.which(name.lower(), path=FOLDERS) is None:
            problem = f"no {name} here: apt-get install nginx-light haproxy"
            if os.environ.get("CI") == "true":
                pytest.fail(problem)
            pytest.skip(problem)

        kind = KINDS[name]
        self.name = name
        self._folder = folder
        self.file = folder / f"{name}.conf"
        with ExitStack() as stack:
            port = Port()
            stack.callback(port.close)
            self.port = port.number

            (folder / f"{name}.j2").write_text(self._template(kind.changes | (changes or {})), encoding="utf-8")
            check = f"{kind.check} && sha256sum < {{}} >> {name}.checked"
            render = (sys.executable, "-m", "coord.cli.main", "--endpoints", endpoint, "render")
            arguments = (*render, f"{name}.j2", f"{name}.conf", "--check", check)

            with in_folder(folder, *arguments, "--once") as once:  # a proxy does not start without a configuration
                assert once.wait_for_exit() == 0, once.text

            self._process = stack.enter_context(in_folder(folder, *kind.start.split()))
            stack.callback(self._stop)
            until(self._listens, f"{name} listens")

            reload = f"sha256sum < {name}.conf >> {name}.reloaded; kill -{kind.reload} {self._process.pid}"
            self.render = stack.enter_context(in_folder(folder, *arguments, "--reload", reload, "--pause", "0.2"))
            self._stack = stack.pop_all()

    def _template(self, changes: dict[str, str]) -> str:
        """Return the documented template of this proxy, with the changes applied."""
        page = (ROOT / "docs" / "integrations" / "render.md").read_text(encoding="utf-8")
        found = re.search(rf"^## {self.name}\n.*?^```jinja\n(.*?)^```", page, re.S | re.M)
        assert found
        text = found[1]

        for old, new in changes.items():
            assert old in text, f"the template of {self.name} has no {old!r}"
            text = text.replace(old, new)
        return text.replace("PORT", str(self.port))

    def _listens(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0

    def _stop(self) -> None:
        self._process.signal(signal.SIGTERM)  # after SIGKILL, nginx would leave its workers
        self._process.wait_for_exit()

    def lists(self, instance: Instance) -> bool:
        return f":{instance.port} " in self.file.read_text(encoding="utf-8")

    def hashes(self, kind: str) -> list[str]:
        """The hashes of the configurations that were "checked" or "reloaded"."""
        path = self._folder / f"{self.name}.{kind}"
        return path.read_text(encoding="utf-8").split("  -\n")[:-1] if path.exists() else []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()


class Visitor:
    """A thread that sends sequential requests to a proxy, each on a new connection."""

    def __init__(self, proxy: Proxy) -> None:
        self._proxy = proxy
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self.responses: list[str] = []

    def _run(self) -> None:
        while not self._stopping.wait(0.005) and len(self.responses) < 100_000:
            try:
                self.responses.append(self.fetch())
            except (OSError, http.client.HTTPException) as error:
                self.responses.append(repr(error))

    def fetch(self) -> str:
        """The port of the instance that responded, or the error."""
        connection = http.client.HTTPConnection("127.0.0.1", self._proxy.port, timeout=20)
        try:
            connection.request("GET", "/")
            response = connection.getresponse()
            text = response.read().decode()
            return text if response.status == 200 else f"{response.status} {text}"
        finally:
            connection.close()

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopping.set()
        self._thread.join()


def all_reach(visitors: list[Visitor], instance: Instance) -> bool:
    """Return whether every visitor has had a response from the instance."""
    return all(instance.port in visitor.responses for visitor in visitors)


def stop(instance: Instance, visitors: list[Visitor]) -> None:
    """Send SIGTERM. The instance closes its port once no visitor reaches it."""
    instance.signal(signal.SIGTERM)

    seen = [len(visitor.responses) for visitor in visitors]
    until(
        lambda: all(
            len(visitor.responses) > before + 20 and instance.port not in visitor.responses[-20:]
            for visitor, before in zip(visitors, seen, strict=True)
        ),
        "no proxy sends requests to the instance",
    )

    instance.send_line("close")
    assert instance.wait_for_exit() == 0, instance.text


def test_works(endpoint: str, tmp_path: Path) -> None:
    """No request fails while instances start and stop, and only validated configurations are loaded."""
    with coord.connect(endpoint, timeout=20) as client:
        client.put("coord/services/orders/mistaken", json.dumps({"address": "127.0.0.1:None"}))

    with ExitStack() as servers, ExitStack() as stack:  # the visitors are stopped first
        instances = [servers.enter_context(Instance(endpoint)) for _ in range(2)]
        ports = {instance.port for instance in instances}
        proxies = [stack.enter_context(Proxy(name, endpoint, tmp_path)) for name in KINDS]
        visitors = [stack.enter_context(Visitor(proxy)) for proxy in proxies for _ in range(2)]

        # Replace both instances, one at a time.
        for _ in range(2):
            new = servers.enter_context(Instance(endpoint))
            ports.add(new.port)
            until(partial(all_reach, visitors, new), "it gets requests")
            stop(instances.pop(0), visitors)
            instances.append(new)

    for visitor in visitors:
        # A failed request would have recorded an error instead of a port.
        assert set(visitor.responses) <= ports
    for proxy in proxies:
        reloaded = proxy.hashes("reloaded")
        assert len(reloaded) >= 2
        assert set(reloaded) <= set(proxy.hashes("checked"))


@pytest.mark.parametrize("name", KINDS)
def test_no_record_adds_a_directive_or_fails_the_check(endpoint: str, tmp_path: Path, name: str) -> None:
    """The records are written directly, as any etcd client can. `Proxy` fails if the proxy rejects its file."""
    skipped = [
        "127.0.0.1:9\nbackend injected\n    server x 127.0.0.1:9",
        "127.0.0.1:9; } upstream injected { server 127.0.0.1:9",
        *("http://127.0.0.1:9", "127.0.0.1", "127.0.0.1:None", "127.0.0.1:0", "127.0.0.1:65536"),
        *("localhost:9", "127.0.0.999:9", "[127.0.0.1]:9", "[::1%lo]:9", "::1:9"),
        *("[1:2:3:4:5:6:7::]:9", "[::ffff:255.255.255.255]:9"),
    ]
    records: dict[str, object] = {str(number): {"address": address} for number, address in enumerate(skipped)}
    records["x\nbackend injected"] = {"address": "127.0.0.1:9"}
    records["text"] = {"address": "127.0.0.1:9", "weight": "1\nbackend injected"}
    records["a~b"] = {"address": "127.0.0.1:1"}
    records["heavy"] = {"address": "127.0.0.1:2", "weight": 10**30}

    with coord.connect(endpoint, timeout=20) as client:
        for instance_id, record in records.items():
            client.put(f"coord/services/orders/{instance_id}", json.dumps(record))

    with Proxy(name, endpoint, tmp_path) as proxy:
        text = proxy.file.read_text(encoding="utf-8")
    assert "injected" not in text
    assert re.findall(r"(\S+) weight", text) == ["127.0.0.1:1", "127.0.0.1:2"]


def test_holder_killed(endpoint: str, tmp_path: Path) -> None:
    """A killed instance is removed when its lease expires, and its requests go to the others."""
    with Instance(endpoint, ttl=2) as killed, Instance(endpoint) as other:
        assert killed.port != other.port  # reading `port` waits until the instance is registered
        with Proxy("HAProxy", endpoint, tmp_path) as proxy:
            assert proxy.lists(killed)

            killed.kill()
            until(lambda: not proxy.lists(killed), "it is removed")
            assert proxy.lists(other)
            until(lambda: [Visitor(proxy).fetch() for _ in range(4)] == [other.port] * 4, "the other one answers")


def test_server_restarted(server: ServerProcess, endpoint: str, tmp_path: Path) -> None:
    """The proxy keeps working while the coord server is down, and updates resume after the restart."""
    with Instance(endpoint) as first, Instance(endpoint) as second:
        assert first.port != second.port  # reading `port` waits until the instance is registered
        with Proxy("HAProxy", endpoint, tmp_path) as proxy:
            server.kill()
            assert {Visitor(proxy).fetch() for _ in range(4)} == {first.port, second.port}

            server.start()
            with Instance(endpoint) as new:
                until(lambda: new.port and proxy.lists(new), "the new instance is added")
                assert proxy.lists(first)
                assert proxy.lists(second)


APPLICATION = """
import os

def application(request, respond):
    respond("200 OK", [])
    return [f"{request['SERVER_PORT']} {os.getpid()} {request.get('HTTP_X_LEVEL')}".encode()]
"""
REGISTRATION = """
import time
import coord

def post_worker_init(worker):
    coord.connect({endpoint!r}, timeout=20).serving(
        "orders", check=lambda: time.sleep(0.5), metadata={{"worker": str(worker.pid)}}
    ).open()
"""


@pytest.mark.slow
def test_no_request_to_gunicorn_fails_during_operations(server: ServerProcess, endpoint: str, tmp_path: Path) -> None:
    """A service is reloaded, another is drained and stopped, and the coord server restarts and loses its data."""

    def recent() -> list[list[str]]:
        """Wait for 30 more responses, and return their port, worker and level."""
        before = len(visitor.responses)
        until(lambda: len(visitor.responses) >= before + 30, "requests are answered")
        return [response.split() for response in visitor.responses[-30:]]

    def recent_ports() -> set[str]:
        return {response[0] for response in recent()}

    def recent_level_is(level: str) -> bool:
        first_response = recent()[0]
        return first_response[2:] == [level]

    def workers() -> dict[str, str]:
        """Map the address of each available instance to the process ID of the worker that registered it."""
        with coord.connect(endpoint, timeout=20) as client:
            return {
                instance.address: instance.metadata["worker"]
                for instance in client.instances("orders")
                if instance.available
            }

    def set_config(**texts: str) -> None:
        with coord.connect(endpoint, timeout=20) as client:
            client.config("/proxy/").update_stored(texts)

    write(tmp_path, {"orders.py": APPLICATION, "gunicorn.conf.py": REGISTRATION.format(endpoint=endpoint)})
    set_config(level="a")

    # The level that the application echoes is the key "level", followed by the number of keys.
    header = "proxy_set_header X-Level {{ config('/proxy/').level | default('lost') }}{{ config('/proxy/') | length }};"

    with ExitStack() as stack:
        (kept, port), (stopped, other_port) = (stack.enter_context(gunicorn(tmp_path, "orders")) for _ in range(2))
        address = f"127.0.0.1:{port}"
        until(lambda: len(workers()) == 2, "both services are healthy")

        proxy = stack.enter_context(Proxy("nginx", endpoint, tmp_path, {"proxy_pass": f"{header} proxy_pass"}))
        visitor = stack.enter_context(Visitor(proxy))
        until(lambda: len(recent_ports()) == 2, "both services get requests")

        # gunicorn replaces its workers, which must not change the proxy's configuration.
        old_worker = workers()[address]
        kept.signal(signal.SIGHUP)
        until(lambda: workers()[address] != old_worker, "a new worker has taken over")  # KeyError in a gap
        recent()
        assert not proxy.hashes("reloaded"), "the service was never unavailable"

        # The other service is drained, and then stopped.
        with coord.connect(endpoint, timeout=20) as client:
            client.drains("orders").add(f"127.0.0.1:{other_port}", reason="maintenance")
        until(lambda: recent_ports() == {str(port)}, "the drained service gets no requests")
        stopped.signal(signal.SIGTERM)
        assert stopped.wait_for_exit() == 0, stopped.text

        # The coord server restarts. `recent()` fails unless requests are answered meanwhile.
        server.stop()
        recent()
        server.start()
        set_config(level="b")
        until(lambda: recent_level_is("b1"), "changes arrive after the restart")

        # It loses its data. The proxy keeps the level "b", and adds the new key to it.
        server.kill()
        server.lose_data()
        recent()
        server.start()
        proxy.render.wait_for("has lost the configuration")
        until(lambda: address in workers(), "the service has registered again")
        set_config(other="x")
        until(lambda: recent_level_is("b2"), "changes arrive after the data loss")

    expected = re.compile(rf"({port}|{other_port}) \d+ (a1|b1|b2)")
    assert [response for response in visitor.responses if not expected.fullmatch(response)] == []
    print(f"{len(visitor.responses)} requests, none failed")


def test_clean_shutdown(endpoint: str, tmp_path: Path) -> None:
    """After SIGTERM, `coord render` exits with code 0. The proxy keeps working, and no temporary file is left."""
    with Proxy("HAProxy", endpoint, tmp_path) as proxy, Instance(endpoint) as instance:
        until(lambda: instance.port and proxy.lists(instance), "it is added")

        proxy.render.signal(signal.SIGTERM)
        assert proxy.render.wait_for_exit() == 0, proxy.render.text
        until(lambda: Visitor(proxy).fetch() == instance.port, "it answers")
        assert not list(tmp_path.glob(".*"))
