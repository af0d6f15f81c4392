"""Django system checks for the coord server, command names, and functions that are refused.

`check_server` is the system check, which returns a list of warnings. `coord_client` makes a running server the default.
"""

import subprocess
import sys
from typing import TYPE_CHECKING

import pytest
from django.conf import settings
from django.test import RequestFactory, override_settings

import coord
import coord.integrations.django
from coord.integrations.django import LeaderCommand, LockMiddleware, uses_database
from coord.integrations.django.apps import CoordConfig, check_server

if TYPE_CHECKING:
    from coord import Leadership

if not settings.configured:
    settings.configure()


def test_a_server_that_answers_is_right(coord_client):
    assert check_server(None) == []


def test_startup_needs_no_server_but_deployment_does(monkeypatch):
    """No endpoint is configured, and the local server is disabled.

    The app must still load, and only the check warns.
    """
    monkeypatch.setenv("COORD_LOCAL", "0")
    for name in ("COORD_ENDPOINTS", "ETCDCTL_ENDPOINTS"):
        monkeypatch.delenv(name, raising=False)
    with override_settings(COORD={"url": None, "namespace": "shop/"}):
        CoordConfig("coord.integrations.django", coord.integrations.django).ready()
        assert [warning.id for warning in check_server(None)] == ["coord.W003"]


def test_a_server_in_each_process_is_reported():
    """The URL "memory://" gives each worker a server of its own, so their locks would not exclude each other."""
    with override_settings(COORD={"url": "memory://"}):
        assert [warning.id for warning in check_server(None)] == ["coord.W001"]


def test_an_unresponsive_server_is_reported():
    """Nothing listens on port 1."""
    with coord.connect("http://127.0.0.1:1", timeout=0.1) as client, coord.use_as_default(client):
        assert [warning.id for warning in check_server(None)] == ["coord.W002"]


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (coord.LockTimeout("held"), 409),
        (coord.CallTimeout("no response"), 503),
    ],
)
def test_a_request_without_its_lock_is_refused(error, status):
    """The middleware turns a view's error into a response: 409 if the lock is taken, and 503 if coord's server does not
    respond. It leaves other errors to Django, by returning None.
    """
    middleware = LockMiddleware(lambda _: None)
    request = RequestFactory().get("/")
    response = middleware.process_exception(request, error)
    assert response is not None
    assert response.status_code == status
    assert middleware.process_exception(request, ValueError()) is None


def test_a_command_leads_the_election_of_its_name(coord_client, sigterm):
    """The election is named after the app and the command, as found in the module's path. The options reach
    `handle_leader`.
    """

    class Command(LeaderCommand):
        __module__ = "shop.management.commands.remind"

        def handle_leader(self, leader, *args, **options):
            return f"{leader.name} {options['day']}"

    assert Command().handle(day="monday") == "shop.remind monday"


def test_a_command_may_import_its_annotations_only_for_type_checkers(coord_client, sigterm):
    class Command(LeaderCommand):
        def handle_leader(self, leader: Leadership, *args, **options):
            return "done"

    assert Command().handle() == "done"


async def coroutine_function(*args, **options):
    pass


def generator_function(*args, **options):
    yield


def without_options(self, leader):
    pass


@pytest.mark.parametrize("handler", [coroutine_function, generator_function, without_options])
def test_a_command_that_can_never_run_is_refused_instead_of_retried(coord_client, sigterm, handler):
    class Command(LeaderCommand):
        handle_leader = handler

    with pytest.raises(coord.UsageError, match=handler.__name__):
        Command().handle(verbosity=1)


@pytest.mark.parametrize(
    ("function", "message"), [(coroutine_function, "sync_to_async"), (generator_function, "does not run its body")]
)
def test_uses_database_refuses_a_function_whose_body_runs_after_the_call(function, message):
    with pytest.raises(coord.UsageError, match=message):
        uses_database(function)


def test_a_test_case_is_refused_what_production_is_refused():
    """Otherwise a project without the middleware would pass its tests. It needs a process with its own settings."""
    program = """
import django, coord
from django.conf import settings
from django.http import HttpResponse
from django.test import TestCase
from django.urls import path

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:", "ATOMIC_REQUESTS": True}
settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], SECRET_KEY="test", DATABASES={"default": database})
django.setup()
from django.db.transaction import non_atomic_requests

coord.configure("memory://")
locked = coord.lock("stock")
urlpatterns = [
    path("atomic", locked(lambda request: HttpResponse())),
    path("plain", non_atomic_requests(locked(lambda request: HttpResponse()))),
]

class Test(TestCase):
    def runTest(self):
        self.assertEqual(self.client.get("/plain").status_code, 200)
        self.assertRaisesRegex(coord.UsageError, "LockMiddleware", self.client.get, "/atomic")

        middleware = self.settings(MIDDLEWARE=["coord.integrations.django.LockMiddleware"])
        with middleware, self.captureOnCommitCallbacks() as callbacks:
            self.assertEqual(self.client_class().get("/atomic").status_code, 200)
        self.assertEqual((callbacks, locked.locked()), ([], False))

import unittest
unittest.main(defaultTest="Test")
"""
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=120, check=False)
    assert result.returncode == 0, result.stderr
