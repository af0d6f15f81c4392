"""Web servers whose configuration changes during a slow first call of `on_change`, or arrives only after an outage.

The first call lasts until the test creates the file "proceed". Each worker keeps writing the level that it has applied
to a file of its own. No worker reads `current`, which would subscribe it by itself.
"""

from contextlib import ExitStack
from pathlib import Path

import pytest

import coord
from coord.testing.server import FaultyServer
from tests.e2e.integrations.web import workers, write
from tests.support.waiting import PATIENCE, until

pytestmark = [pytest.mark.process, pytest.mark.linux, pytest.mark.timeout(120)]

LEVEL = """
import os
import threading
import time
from pathlib import Path

HERE = Path(__file__).parent
applied = None


def apply(change):
    global applied
    if change.old is None:
        (HERE / f"loading-{os.getpid()}").touch()
        while not (HERE / "proceed").exists():
            time.sleep(0.05)
    applied = change.new["level"]


def publish():
    def loop():
        while True:
            (HERE / f"worker-{os.getpid()}").write_text(applied)
            time.sleep(0.1)

    threading.Thread(target=loop, daemon=True).start()
"""

WSGI = """
import coord
import level

config = coord.config("/app/", on_change=level.apply, timeout=60).open()


def app(environ, start_response):
    raise NotImplementedError
"""

GUNICORN_HOOK = """
def post_worker_init(worker):
    import level

    level.publish()
"""

ASGI = """
import asyncio
from contextlib import asynccontextmanager

from fastapi import FastAPI

import coord
import level


async def apply(change):
    await asyncio.to_thread(level.apply, change)


@asynccontextmanager
async def lifespan(app):
    async with coord.aio.config("/app/", on_change=apply, timeout=60):
        level.publish()
        yield


app = FastAPI(lifespan=lifespan)
"""

GUNICORN = "gunicorn --preload --workers=2 --bind=127.0.0.1:0 --chdir={0} --config={0}/hook.py wsgi:app"
UVICORN = "uvicorn --workers=2 --host=127.0.0.1 --port=0 --app-dir={0} asgi:app"


def levels(folder: Path) -> list[str]:
    """Return the level that each worker has applied."""
    return [file.read_text() for file in folder.glob("worker-*")]


@pytest.mark.parametrize(
    ("command", "first_calls"),
    [(GUNICORN, 1), (f"{GUNICORN} --worker-class=gevent", 1), (UVICORN, 2)],
    ids=["gunicorn", "gevent", "fastapi"],
)
def test_every_worker_ends_with_the_newest_value(
    coord_server: FaultyServer, coord_client: coord.Client, tmp_path: Path, command: str, first_calls: int
) -> None:
    write(tmp_path, {"level.py": LEVEL, "wsgi.py": WSGI, "hook.py": GUNICORN_HOOK, "asgi.py": ASGI})
    config = coord_client.config("/app/")
    config.update({"level": "old"}, timeout=PATIENCE)

    with workers(*command.format(tmp_path).split(), environment={"COORD_ENDPOINTS": coord_server.url}):
        until(lambda: len(list(tmp_path.glob("loading-*"))) == first_calls, "the first calls have begun", 60)
        config.update({"level": "new"}, timeout=PATIENCE)
        (tmp_path / "proceed").touch()

        until(lambda: levels(tmp_path) == ["new", "new"], "both workers have applied the change")
        assert len(list(tmp_path.glob("loading-*"))) == first_calls


def test_workers_that_are_forked_in_an_outage_start_on_the_defaults(
    coord_server: FaultyServer, coord_client: coord.Client, tmp_path: Path
) -> None:
    wsgi = WSGI.replace("timeout=60", 'defaults={"level": "default"}, defaults_on_timeout=True, timeout=0.2')
    write(tmp_path, {"level.py": LEVEL, "wsgi.py": wsgi, "hook.py": GUNICORN_HOOK, "proceed": ""})
    coord_client.config("/app/").update({"level": "stored"}, timeout=PATIENCE)

    with ExitStack() as outage:
        outage.enter_context(coord_server.partition())
        with workers(*GUNICORN.format(tmp_path).split(), environment={"COORD_ENDPOINTS": coord_server.url}):
            until(lambda: levels(tmp_path) == ["default", "default"], "both workers have started", 60)
            outage.close()
            until(lambda: levels(tmp_path) == ["stored", "stored"], "both workers have caught up")
