"""A change of users, the removal of a running member, and a proxy's lost route end no background work.

etcd refuses only the requests that are in flight at that moment. Here, `proxy` gives the same refusals until every part
of the application has met one. `client` connects through it, without a password, and `observer` connects directly.
"""

from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import grpc
import pytest

import coord
from coord.errors import AuthenticationFailed, CallTimeout, OutcomeUnknown, PermissionDenied, Unavailable, Unsupported
from tests.e2e.client.refusing_proxy import RefusingProxy
from tests.e2e.support.busy_application import BusyApplication
from tests.support.authority import Authority
from tests.support.both_apis import Api
from tests.support.servers import ServerProcess
from tests.support.waiting import PATIENCE, in_thread, until

pytestmark = pytest.mark.process

OLD_REVISION = "etcdserver: revision of auth store is old"
USERS_CHANGED = (grpc.StatusCode.INVALID_ARGUMENT, OLD_REVISION)
MEMBER_REMOVED = (grpc.StatusCode.UNKNOWN, "raft: stopped")
NO_ROUTE = (grpc.StatusCode.UNIMPLEMENTED, "")
DENIED = (grpc.StatusCode.PERMISSION_DENIED, "etcdserver: permission denied")

both_refusals = pytest.mark.parametrize("status", [USERS_CHANGED, MEMBER_REMOVED], ids=["users", "member"])


@pytest.fixture(scope="module")
def bundled() -> Iterator[ServerProcess]:
    with ServerProcess("bundled") as process:
        yield process.start()


@pytest.fixture
def proxy(bundled: ServerProcess) -> Iterator[RefusingProxy]:
    with closing(RefusingProxy(bundled.target)) as started:
        yield started


@pytest.fixture
def client(proxy: RefusingProxy, prefix: bytes) -> Iterator[coord.Client]:
    with coord.connect(proxy.url, namespace=prefix.decode(), timeout=PATIENCE) as connected:
        yield connected


@pytest.fixture
def observer(bundled: ServerProcess, prefix: bytes) -> Iterator[coord.Client]:
    with coord.connect(bundled.endpoint, namespace=prefix.decode(), timeout=PATIENCE) as connected:
        yield connected


@pytest.mark.parametrize("status", [USERS_CHANGED, MEMBER_REMOVED, NO_ROUTE], ids=["users", "member", "route"])
def test_background_work_continues(
    proxy: RefusingProxy, client: coord.Client, observer: coord.Client, status: tuple[grpc.StatusCode, str]
) -> None:
    with ExitStack() as stack:
        application = BusyApplication(client, observer, stack)
        application.check_works()

        proxy.status = status
        until(lambda: proxy.has_refused(b"mail", b"cleanup", b"scheduler"), "each part is refused")
        proxy.status = None

        application.check_works()


@both_refusals
def test_changes_of_registrations_are_not_lost(
    proxy: RefusingProxy, client: coord.Client, observer: coord.Client, status: tuple[grpc.StatusCode, str]
) -> None:
    with observer.discover("orders") as view, ExitStack() as stack:
        registration = stack.enter_context(client.register("orders", "127.0.0.1:1"))

        for change, weights in ((lambda: registration.update(weight=7), [7]), (stack.close, [])):
            proxy.refused.clear()
            proxy.status = status
            join = in_thread(change)
            until(lambda: proxy.has_refused(b"orders"), "the change is refused")
            proxy.status = None

            join()
            wait_for_weights(view, weights)


def wait_for_weights(view: Any, weights: list[int]) -> None:
    until(lambda: [instance.weight for instance in view.registered] == weights, f"the weights are {weights}")


def test_a_view_reconnects_while_users_change(
    proxy: RefusingProxy, client: coord.Client, observer: coord.Client
) -> None:
    with client.discover("orders") as view, observer.register("orders", "127.0.0.1:1", weight=2) as registration:
        wait_for_weights(view, [2])

        proxy.watch_refusal = OLD_REVISION
        proxy.end_watch_streams()
        until(lambda: proxy.has_refused(b"orders"), "the watch is refused")
        proxy.watch_refusal = ""

        registration.update(weight=7)
        wait_for_weights(view, [7])


def test_a_write_is_repeated_while_users_change_and_applied_once(proxy: RefusingProxy, client: coord.Client) -> None:
    proxy.status = USERS_CHANGED
    join = in_thread(lambda: client.put("apples", "12"))
    until(lambda: len(proxy.refused) > 3, "the write is repeated")
    proxy.status = None

    join()
    assert [item.version for item in client.range("apples").items] == [1]


@pytest.mark.parametrize(("status", "error"), [(MEMBER_REMOVED, OutcomeUnknown), (DENIED, PermissionDenied)])
def test_other_refusals_of_a_write_are_not_repeated(
    proxy: RefusingProxy, client: coord.Client, status: tuple[grpc.StatusCode, str], error: type[Exception]
) -> None:
    proxy.status = status
    with pytest.raises(error):
        client.put("apples", "12")
    assert len(proxy.refused) == 1


def test_a_lost_route_is_an_outage_and_repeats_no_write(api: Api, proxy: RefusingProxy, prefix: bytes) -> None:
    with api.connect(proxy.url, namespace=prefix.decode(), timeout=PATIENCE) as client:
        api.run(client.get("key"))
        proxy.status = NO_ROUTE

        with pytest.raises(OutcomeUnknown):
            api.run(client.put("key", "written"))
        assert b"".join(proxy.refused).count(b"written") == 1

        def reports_an_outage() -> bool:
            with pytest.raises((CallTimeout, Unavailable)):
                api.run(client.get("key", timeout=0.5))
            return not client.health.ok

        until(reports_an_outage, "the client is unhealthy")

        proxy.status = None
        assert api.run(client.get("key")) is None


def test_a_route_that_has_never_worked_is_unsupported(api: Api, proxy: RefusingProxy) -> None:
    proxy.status = NO_ROUTE

    with api.connect(proxy.url, timeout=PATIENCE) as client, pytest.raises(Unsupported):
        api.run(client.get("key"))


def test_a_client_leaves_a_connection_without_a_route(proxy: RefusingProxy, client: coord.Client) -> None:
    """A proxy that has been corrected may keep its old connections to the wrong service."""
    client.get("key")
    proxy.status = NO_ROUTE

    join = in_thread(lambda: client.get("key"))
    until(lambda: len(proxy.refused_peers) > 1, "the client tries another connection")
    proxy.status = None
    join()


def test_a_watch_replaces_an_outdated_jwt_unless_its_user_is_withdrawn(tmp_path: Path) -> None:
    certificate, key = Authority(tmp_path / "ca").issue("token")
    flags = ["--bcrypt-cost=4", f"--auth-token=jwt,sign-method=ES256,pub-key={certificate},priv-key={key}"]

    with ExitStack() as stack:
        url = stack.enter_context(ServerProcess("bundled", flags=flags)).start().endpoint
        with coord.connect(url, timeout=PATIENCE) as anonymous:
            for user in ("root", "shop"):
                anonymous.auth.add_user(user, "secret")
                anonymous.auth.grant_role(user, "root")
            anonymous.auth.enable()

        root = stack.enter_context(coord.connect(url, user="root", password="secret", timeout=PATIENCE))
        shop = stack.enter_context(coord.connect(url, user="shop", password="secret", timeout=PATIENCE))
        revision = shop.put("apples", "12").revision

        root.auth.add_role("billing")
        with shop.watch("apples", from_revision=revision) as events:
            assert events.next(timeout=PATIENCE)

        root.auth.delete_user("shop")
        with pytest.raises(AuthenticationFailed):
            shop.get("apples")
