"""An application for gunicorn, which is also its configuration file."""

import os

if os.environ.get("WORKER_CLASS") == "gevent":
    import gevent.monkey

    gevent.monkey.patch_all()

from tests.e2e.shutdown.programs.parts import blocking_leader_and_worker, exit_on_sigterm_at


def app(environ, start_response):
    start_response("200 OK", [])
    return [b""]


def post_worker_init(worker):
    exit_on_sigterm_at("startup")
    worker.handles = [work.start() for work in blocking_leader_and_worker()]


def worker_exit(server, worker):
    for handle in getattr(worker, "handles", []):
        handle.stop(timeout=25)
