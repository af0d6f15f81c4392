"""A Celery worker that also runs a leader and a worker of coord."""

import celery
import celery.signals

from tests.e2e.shutdown.programs.parts import blocking_leader_and_worker, exit_on_sigterm_at

app = celery.Celery(broker="memory://", set_as_current=False)
handles = []


def begin(**_):
    exit_on_sigterm_at("startup")
    handles.extend(work.start() for work in blocking_leader_and_worker())


celery.signals.worker_ready.connect(begin)
