"""`/ready` in FastAPI and Flask, on a server in this process. tests/e2e/integrations has real workers and signals.

A worker is ready (200) once it has started working, and until it leaves. It is not ready (503) while its first login
or its registration is refused, or after a fatal error in its client. A later outage of coord's server does not count,
because it would take all replicas out of service together.

The `deployment` fixture has a server whose user "shop", with the password "secret", may use the namespace "shop/".
`deployment.start()` starts a worker that logs in as that user and registers the service "orders". `worker.probe()`
requests `/ready` and returns the status and the body, and `worker.status()` only the status. `worker.failures()` is
the number of background failures in the body.
"""

import signal
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from typing import Any

import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient
from flask import Flask

import coord
from coord._client.connection import health
from coord._core.servings import open_servings
from coord.errors import CallTimeout
from coord.integrations import _readiness, fastapi, flask
from coord.testing.server import FaultyServer
from coord.types import Access
from tests.support.waiting import PATIENCE, until

ADDRESS = "127.0.0.1:1"
REFUSED = (503, {"ready": False, "coord": "connected", "failures": 1})


@dataclass
class Worker:
    """One worker of the application. `call` runs a function of its client, which in FastAPI is a coroutine function."""

    get: Callable[[str], object]
    probe: Callable[[], tuple[int, dict[str, Any]]]
    client: Any
    call: Callable[[Callable[[], Any]], Any]

    def status(self) -> int:
        status, _ = self.probe()
        return status

    def failures(self) -> Any:
        _, body = self.probe()
        return body["failures"]


@dataclass
class Deployment:
    """A server whose user "shop" may use the namespace ``shop/``, and a way to start workers."""

    framework: str
    server: FaultyServer
    root: coord.Client
    stack: ExitStack
    monkeypatch: pytest.MonkeyPatch
    caplog: pytest.LogCaptureFixture

    def start(
        self, service: str | None = "orders", address: str = ADDRESS, check: Any = None, **settings: Any
    ) -> Worker:
        """Start a worker. Its first probe waits until it is ready, unless `shorten_first_probe` was called."""
        coord.configure(self.server.url, **{"user": "shop", "password": "secret", "namespace": "shop/", **settings})
        if self.framework == "flask":
            return self._start_flask(service, address, check)
        return self._start_fastapi(service, address, check)

    def _start_fastapi(self, service: str | None, address: str, check: Any) -> Worker:
        coordinator = fastapi.Coord(service, address=address, drain=0, check=check)
        app = FastAPI(lifespan=coordinator.lifespan)
        app.add_route("/ready", coordinator.ready)
        browser = self.stack.enter_context(TestClient(app))
        assert browser.portal is not None

        def probe() -> tuple[int, dict[str, Any]]:
            response = browser.get("/ready")
            return response.status_code, response.json()

        client = browser.portal.call(coordinator.client)
        return Worker(get=browser.get, probe=probe, client=client, call=browser.portal.call)

    def _start_flask(self, service: str | None, address: str, check: Any) -> Worker:
        app = Flask("shop")
        app.add_url_rule("/ready", view_func=flask.Coord(app).ready)
        if service:
            self.stack.enter_context(coord.serving(service, address, drain=0, check=check))

        def probe() -> tuple[int, dict[str, Any]]:
            response = app.test_client().get("/ready")
            return response.status_code, response.get_json()

        client = coord.default_client()
        return Worker(get=app.test_client().get, probe=probe, client=client, call=lambda function: function())

    def shorten_first_probe(self) -> None:
        self.monkeypatch.setattr(_readiness, "WAIT_SECONDS", 0.01)

    def assert_refused(self, worker: Worker) -> None:
        """Check that the worker is not ready, before and after it has logged the refusal."""
        assert worker.status() == 503
        until(lambda: "is not ready" in self.caplog.text, "the refusal is logged")
        assert "not_ready" in [vars(record).get("coord_event") for record in self.caplog.records]
        assert worker.status() == 503

    def allow(self, prefix: str, *, access: Access = Access.READWRITE) -> None:
        """Let the user access only this prefix, in place of the whole namespace."""
        self.root.auth.grant("shop", prefix, prefix=True, access=access)
        if prefix != "shop/":
            self.root.auth.revoke("shop", "shop/", prefix=True)

    def registered(self) -> Any:
        return self.root.range("shop/coord/services/", prefix=True).items


@pytest.fixture(params=["fastapi", "flask"])
def deployment(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> Iterator[Deployment]:
    monkeypatch.setattr(_readiness, "WAIT_SECONDS", PATIENCE)
    with ExitStack() as stack:
        stack.callback(signal.signal, signal.SIGTERM, signal.getsignal(signal.SIGTERM))
        _, port = stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()
        monkeypatch.setenv("COORD_LISTEN_PORT", str(port))  # `serving` waits for it
        server = stack.enter_context(FaultyServer(bcrypt_cost=4))

        auth = server.direct.auth
        for name in ("root", "shop"):
            auth.add_user(name, "secret")
            auth.add_role(name)
            auth.grant_role(name, name)
        auth.grant("shop", "shop/", prefix=True)
        auth.enable()

        root = stack.enter_context(coord.connect(server.url, user="root", password="secret", timeout=PATIENCE))
        stack.callback(lambda: coord.default_client().close())
        yield Deployment(request.param, server, root, stack, monkeypatch, caplog)


def the_first_probe(deployment: Deployment) -> None:
    """Once FastAPI is ready, the service is registered. Flask does not wait for that."""
    assert deployment.start().probe() == (200, {"ready": True, "coord": "connected", "failures": 0})
    assert deployment.registered() or deployment.framework == "flask"


def several_workers(deployment: Deployment) -> None:
    """Both workers are ready, although only one of them registers their common address."""
    assert [deployment.start().status() for _ in range(2)] == [200, 200]
    assert len(until(deployment.registered, "it is registered")) == 1


def a_test_client_that_never_listens(deployment: Deployment) -> None:
    """An address without a host is registered once the process listens on its port, which never happens here. The
    worker is ready all the same.
    """
    deployment.monkeypatch.delenv("COORD_LISTEN_PORT")
    deployment.monkeypatch.setattr("coord.recipes.registry.serving.STARTUP_SECONDS", 3600)
    deployment.monkeypatch.setattr("coord.recipes._blocking.registry.serving.STARTUP_SECONDS", 3600)
    assert deployment.start(address=":1").status() == 200
    assert not deployment.registered()


def a_drained_instance(deployment: Deployment) -> None:
    """An operator has drained the address. That does not affect readiness."""
    with coord.connect(deployment.server.url, user="root", password="secret", namespace="shop/") as client:
        client.drains("orders").add(ADDRESS, reason="maintenance")
    assert deployment.start().status() == 200


def a_failing_health_check(deployment: Deployment) -> None:
    """The health check marks the instance as unhealthy in the registry, but does not affect readiness."""
    assert deployment.start(check=lambda: False).status() == 200
    (key,) = until(deployment.registered, "it is registered")
    assert "unhealthy" in key.text


def a_wrong_password_that_becomes_right(deployment: Deployment) -> None:
    """The worker logs in with "new", which the administrator only sets later."""
    deployment.shorten_first_probe()
    worker = deployment.start(service=None, password="new")
    deployment.assert_refused(worker)

    deployment.root.auth.change_password("shop", "new")
    until(lambda: worker.status() == 200, "a retry succeeds")


def a_service_whose_password_becomes_right(deployment: Deployment) -> None:
    """The worker logs in with "new", which the administrator only sets later. It also has a service to register."""
    deployment.shorten_first_probe()
    worker = deployment.start(password="new")
    until(lambda: worker.client.failures, "the registration is refused")
    assert worker.status() == 503

    deployment.root.auth.change_password("shop", "new")
    until(lambda: worker.status() == 200, "it is ready")
    assert deployment.registered()


def a_job_that_a_refused_start_has_ended(deployment: Deployment) -> None:
    """A consumer has ended because the password was wrong at the start.

    The worker stays unready, even with the right password, until that consumer is stopped.
    """
    deployment.shorten_first_probe()
    worker = deployment.start(password="new")
    handle = coord.queue("mail").consume(print).start()  # in FastAPI, on the client for blocking code
    until(lambda: not handle.running, "the job is refused")
    assert worker.status() == 503

    deployment.root.auth.change_password("shop", "new")
    until(lambda: deployment.registered() and worker.failures() == 1, "only the job is left")
    assert worker.status() == 503

    handle.stop()
    until(lambda: worker.status() == 200, "nothing else keeps it from being ready")


def a_job_that_a_start_without_permission_has_ended(deployment: Deployment) -> None:
    """A consumer has ended because the user had no access to the namespace at the start.

    The worker stays unready, even with the permission, until that consumer is stopped.
    """
    deployment.shorten_first_probe()
    deployment.allow("other/")
    worker = deployment.start()
    handle = coord.queue("mail").consume(print).start()
    until(lambda: not handle.running, "the job is refused")
    until(lambda: "was refused, and will be retried" in deployment.caplog.text, "the registration is refused")

    deployment.allow("shop/")
    until(lambda: deployment.registered() and worker.failures() == 1, "only the job is left")
    assert worker.status() == 503

    handle.stop()
    until(lambda: worker.status() == 200, "nothing else keeps it from being ready")


def a_job_that_a_refused_login_ends_later(deployment: Deployment) -> None:
    """The worker has been ready before, so a consumer that fails after a change of the password does not affect it."""
    worker = deployment.start(service=None)
    assert worker.status() == 200

    deployment.root.auth.change_password("shop", "new")
    handle = coord.queue("mail").consume(print).start()
    until(lambda: not handle.running, "the job is refused")

    assert worker.status() == 200


def a_wrong_password(deployment: Deployment) -> None:
    deployment.shorten_first_probe()
    deployment.assert_refused(deployment.start(password="wrong"))


def a_password_that_stays_wrong(deployment: Deployment) -> None:
    """Any request starts the attempts to log in. The pauses between them grow to at least 30 s."""
    pauses: list[float] = []
    sleep = _readiness.Readiness._sleep

    async def record_and_skip(readiness: _readiness.Readiness, seconds: float) -> None:
        pauses.append(seconds)
        await sleep(readiness, 0.01)

    deployment.monkeypatch.setattr(_readiness.Readiness, "_sleep", record_and_skip)
    deployment.start(service=None, password="wrong").get("/another-page")

    until(lambda: len(pauses) >= 7, "seven logins are refused")
    assert pauses[6] >= 30  # the seventh pause; each login costs the server a slow hash


def a_forbidden_namespace(deployment: Deployment) -> None:
    deployment.shorten_first_probe()
    deployment.monkeypatch.delenv("COORD_LISTEN_PORT")
    deployment.assert_refused(deployment.start(address=":1", namespace="other/"))


def a_user_with_few_keys_and_no_service(deployment: Deployment) -> None:
    """A user who may access only a part of the namespace is ready, if there is no service to register."""
    deployment.allow("shop/reports/")
    assert deployment.start(service=None).status() == 200


def a_refused_first_registration(deployment: Deployment) -> None:
    """The user may only read, so the login succeeds and the registration is refused."""
    deployment.allow("shop/", access=Access.READ)
    worker = deployment.start()
    if deployment.framework == "flask":  # which does not wait for the registration
        until(lambda: worker.status() == 503, "it is refused")
    assert worker.probe() == REFUSED


def a_registration_that_is_refused_later(deployment: Deployment) -> None:
    """The user loses the permission to write, and the key is deleted, so that the client has to write it again."""
    worker = deployment.start()
    (key,) = until(deployment.registered, "it is registered")
    assert worker.status() == 200

    deployment.allow("shop/", access=Access.READ)
    deployment.root.delete(key.key)

    def is_refused() -> bool:
        worker.client._backend.keeper.check_keys()  # makes the client notice that its key is gone
        return worker.probe() == REFUSED

    until(is_refused, "it is refused")


def the_server_is_down_at_the_start(deployment: Deployment) -> None:
    deployment.shorten_first_probe()
    with deployment.server.partition():
        worker = deployment.start()
        assert worker.status() == 503
    until(lambda: worker.status() == 200, "it is ready")


def the_server_goes_down_later(deployment: Deployment) -> None:
    """The worker stays ready, and only the body of the response shows the outage."""
    deployment.monkeypatch.setattr(health, "SUSPENDED_SECONDS", 0)
    worker = deployment.start()
    assert worker.status() == 200

    def notices_the_outage() -> bool:
        with suppress(CallTimeout, coord.Unavailable):
            worker.call(lambda: worker.client.get("key", timeout=0.3))
        return not worker.client.health.ok

    with deployment.server.partition():
        until(notices_the_outage, "the client notices the outage")
        status, body = worker.probe()
    assert status == 200
    assert body["ready"] is True
    assert body["failures"] == 0
    assert body["coord"] in ("suspended", "lost")


def the_first_probe_comes_during_a_later_outage(deployment: Deployment) -> None:
    """Another request has already made the worker confirm its access, so the probe needs no server."""
    confirmed = threading.Event()
    confirm_access = _readiness.Readiness.confirm_access

    async def confirm_and_report(*arguments: Any) -> None:
        await confirm_access(*arguments)
        confirmed.set()

    deployment.monkeypatch.setattr(_readiness.Readiness, "confirm_access", confirm_and_report)
    worker = deployment.start(service=None)
    worker.get("/another-page")
    assert confirmed.wait(PATIENCE)

    with deployment.server.partition():
        assert worker.status() == 200


def a_failed_worker(deployment: Deployment) -> None:
    """A consumer fails because it may not access its queue. That is counted in the body, but the worker stays ready."""
    deployment.allow("shop/coord/services/")
    worker = deployment.start()
    handle = coord.queue("forbidden").consume(print).start()  # in FastAPI, on the client for blocking code
    until(lambda: not handle.running, "the consumer fails")
    assert worker.probe() == (200, {"ready": True, "coord": "connected", "failures": 1})

    handle.stop()
    assert worker.failures() == 0


def a_dead_keeper(deployment: Deployment) -> None:
    """A bug ends the thread that renews the client's leases."""
    worker = deployment.start(service=None)
    worker.call(worker.client.session)
    assert worker.status() == 200

    worker.client._backend._keeper._call_in_thread(lambda: 1 / 0)
    assert worker.client._backend._keeper.join(PATIENCE)
    assert worker.probe() == (503, {"ready": False, "coord": "lost", "failures": 1})


def leaving(deployment: Deployment) -> None:
    worker = deployment.start()
    assert worker.status() == 200

    serving: Any = open_servings.all()[-1]
    serving._leave()  # as SIGTERM does
    assert worker.probe() == (503, {"ready": False, "coord": "connected", "failures": 0})


@pytest.mark.parametrize(
    "situation",
    [
        the_first_probe,
        several_workers,
        a_test_client_that_never_listens,
        a_drained_instance,
        a_failing_health_check,
        a_wrong_password_that_becomes_right,
        a_service_whose_password_becomes_right,
        a_job_that_a_refused_start_has_ended,
        a_job_that_a_start_without_permission_has_ended,
        a_job_that_a_refused_login_ends_later,
        a_wrong_password,
        a_password_that_stays_wrong,
        a_forbidden_namespace,
        a_user_with_few_keys_and_no_service,
        a_refused_first_registration,
        a_registration_that_is_refused_later,
        the_server_is_down_at_the_start,
        the_server_goes_down_later,
        the_first_probe_comes_during_a_later_outage,
        a_failed_worker,
        pytest.param(
            a_dead_keeper, marks=pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
        ),
        leaving,
    ],
)
def test_ready(deployment: Deployment, situation: Callable[[Deployment], None]) -> None:
    """Each situation is a function above, which starts a worker and asserts what `/ready` returns, in FastAPI and in
    Flask.
    """
    situation(deployment)


@pytest.mark.parametrize("deployment", ["fastapi"], indirect=True)
def test_a_worker_on_another_port_is_not_ready_even_before_that_is_reported(deployment: Deployment) -> None:
    deployment.monkeypatch.delenv("COORD_LISTEN_PORT")
    deployment.monkeypatch.setattr("coord.recipes.registry.serving.is_test_server", lambda _: False)
    deployment.monkeypatch.setattr(_readiness, "WAIT_SECONDS", 0.5)
    assert deployment.start().status() == 503
