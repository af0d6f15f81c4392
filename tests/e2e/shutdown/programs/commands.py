"""Programs that another package's command runs. That command decides the exit status."""

import os
import signal

from tests.e2e.shutdown.programs import asgi, celery_app, under_pytest, wsgi
from tests.e2e.shutdown.programs.parts import HOST, Program

ASGI = asgi.__name__
WSGI = wsgi.__name__
BIND = f"--bind={HOST}:{{port}}"


def uvicorn(name, app, **options):
    """uvicorn raises the signal again when it has shut down."""
    command = ("uvicorn", f"{ASGI}:{app}", f"--host={HOST}", "--port={port}", "--log-level=error")
    return Program(name=name, command=command, **{"statuses": (-signal.SIGTERM,), **options})


def servers(suffix, environment):
    """Return a program for each server, with a leader and a worker in the server's hooks."""

    def server(name, *command, seconds=6, **variables):
        return Program(
            name=name + suffix, command=command, statuses=(0,), seconds=seconds, environment=environment | variables
        )

    app = f"{ASGI}:with_blocks"
    gunicorn = ("gunicorn", BIND, "--no-control-socket")
    with_hooks = (*gunicorn, f"{WSGI}:app", f"--config=python:{WSGI}")
    celery = ("celery", f"--app={celery_app.__name__}", "worker")
    return [
        uvicorn(f"uvicorn{suffix}", "with_blocks", environment=environment),
        server("hypercorn", "hypercorn", app, BIND, "--workers=0"),
        server("granian", "granian", "--interface=asgi", f"--host={HOST}", "--port={port}", app),
        server("gunicorn_uvicorn", *gunicorn, app, "--worker-class=uvicorn_worker.UvicornWorker"),
        server("gunicorn_sync", *with_hooks, "--worker-class=sync"),
        server("gunicorn_gthread", *with_hooks, "--worker-class=gthread"),
        server("gunicorn_gevent", *with_hooks, "--worker-class=gevent", WORKER_CLASS="gevent"),
        server("celery", *celery, "--concurrency=1", "--loglevel=error", "--without-mingle", seconds=9),
    ]


PLAIN_PYTEST = ("pytest", "-qs", "-pno:cacheprovider", "--noconftest", f"--config-file={os.devnull}")

PROGRAMS = [
    *servers("", {}),
    *servers("_with_the_call", {"EXIT_ON_SIGTERM": "startup"}),
    uvicorn(
        "uvicorn_with_the_call_at_import", "with_blocks", statuses=(143,), environment={"EXIT_ON_SIGTERM": "import"}
    ),
    uvicorn("uvicorn_with_a_run_that_its_lifespan_only_cancels", "with_a_task", notes=("job",)),
    uvicorn("uvicorn_with_a_request_that_waits_for_the_worker", "with_a_request", notes=("answered",)),
    Program(
        name="pytest_asyncio",
        command=(*PLAIN_PYTEST, under_pytest.__file__),
        notes=("job",),
        statuses=(1, 143),
        seconds=6,
    ),
]
