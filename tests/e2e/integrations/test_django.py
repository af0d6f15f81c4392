"""A Django project that configures the server in its settings, run in gunicorn and as a leader command.

The view /reports/N takes the lock reports/N, in the namespace /shop/. `follow` starts a `LeaderCommand` that keeps
storing its process ID while it leads, and `leader` reads that ID.
"""

import signal
import sys
from pathlib import Path

import coord
from tests.e2e.integrations.web import ONLY_SETTINGS, gunicorn, http_get, terminate_gunicorn, write
from tests.e2e.support.subprocesses import Subprocess
from tests.support.servers import ServerProcess
from tests.support.waiting import until

PROJECT = {
    "gunicorn.conf.py": """
def post_worker_init(worker):
    worker.log.info("Worker ready")
""",
    "shop/settings.py": """
SECRET_KEY = "x"
ALLOWED_HOSTS = ["127.0.0.1"]
ROOT_URLCONF = "shop.urls"
INSTALLED_APPS = ["coord.integrations.django", "shop"]
MIDDLEWARE = ["coord.integrations.django.LockMiddleware"]
""",
    "shop/wsgi.py": """
import os
from django.core.wsgi import get_wsgi_application

os.environ["DJANGO_SETTINGS_MODULE"] = "shop.settings"
application = get_wsgi_application()
""",
    "shop/urls.py": """
import coord
from django.http import HttpResponse
from django.urls import path

@coord.lock("reports/{pk}", timeout=0)
def report(request, pk):
    return HttpResponse("made")

urlpatterns = [path("reports/<int:pk>", report)]
""",
    "shop/management/commands/follow.py": """
import os
import coord
from coord.integrations.django import LeaderCommand
from django.conf import settings

class Command(LeaderCommand):
    ttl = settings.TTL

    def handle_leader(self, leader, *args, **options):
        while not leader.lost.wait(0.05):
            try:
                leader.put("leader", str(os.getpid()))
            except coord.errors.RequestError:
                pass  # the server is restarted
""",
}


def write_project(folder: Path, url: str, *, ttl: int = 60) -> None:
    settings = f"{PROJECT['shop/settings.py']}COORD = {{'url': {url!r}, 'namespace': '/shop/'}}\nTTL = {ttl}\n"
    write(folder, {**PROJECT, "shop/settings.py": settings})


def follow(folder: Path) -> Subprocess:
    """Start the command, which stores its process ID while it is the leader."""
    arguments = ("-m", "django", "follow", "--settings=shop.settings", f"--pythonpath={folder}")
    return Subprocess(sys.executable, *arguments, environment=ONLY_SETTINGS)


def leader(client: coord.Client) -> int:
    """Return the process ID last stored by the leader, or 0."""
    item = client.get("/shop/leader")
    return 0 if item is None else int(item.text)


def test_works(tmp_path: Path, endpoint: str, client: coord.Client) -> None:
    """gunicorn returns 409 while another process holds a view's lock, with or without --preload."""
    write_project(tmp_path, endpoint)
    with gunicorn(tmp_path, "shop.wsgi") as (_, usual), gunicorn(tmp_path, "shop.wsgi", "--preload") as (_, preloaded):
        for port in (usual, preloaded):
            assert http_get(port, "/reports/7") == (200, "made")
            with client.lock("/shop/reports/7"):
                assert http_get(port, "/reports/7")[0] == 409
                assert http_get(port, "/reports/8")[0] == 200
            assert http_get(port, "/reports/7")[0] == 200


def test_holder_killed(tmp_path: Path, endpoint: str, client: coord.Client) -> None:
    """A LeaderCommand runs in one process, and in another one after kill -9 of the first."""
    write_project(tmp_path, endpoint, ttl=2)
    with follow(tmp_path) as first, follow(tmp_path) as second:
        election = client.election("/shop/shop.follow")
        until(lambda: len(election.candidates()) == 2 and leader(client), "both campaign, and one leads")

        leading, waiting = (first, second) if leader(client) == first.pid else (second, first)
        assert leader(client) == leading.pid

        leading.kill()
        until(lambda: leader(client) == waiting.pid, "the other one leads")


def test_server_restarted(tmp_path: Path, endpoint: str, client: coord.Client, server: ServerProcess) -> None:
    """A LeaderCommand remains the leader after the coord server is killed and restarted."""
    write_project(tmp_path, endpoint)
    with follow(tmp_path) as command:
        until(lambda: leader(client) == command.pid, "it leads")

        server.crash()

        # Only a command that still leads writes the key again.
        client.delete("/shop/leader")
        until(lambda: leader(client) == command.pid, "it leads")


def test_clean_shutdown(tmp_path: Path, endpoint: str, client: coord.Client) -> None:
    """After SIGTERM, gunicorn and a LeaderCommand exit cleanly and leave no lease behind."""
    write_project(tmp_path, endpoint)
    with follow(tmp_path) as command, gunicorn(tmp_path, "shop.wsgi", "--preload") as (master, port):
        assert http_get(port, "/reports/7")[0] == 200
        until(lambda: leader(client), "the command leads")

        # One lease is the command's, and one belongs to the worker that served the request.
        assert len(client.lease.list()) == 2

        command.signal(signal.SIGTERM)
        terminate_gunicorn(master)

        assert command.wait_for_exit() == 128 + signal.SIGTERM, command.text + master.text
        assert master.wait_for_exit() == 0, command.text + master.text
        assert client.lease.list() == ()
