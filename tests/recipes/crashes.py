"""Workers that die while they report their progress."""

from coord.recipes._blocking.progress import Progress
from tests.support.direct_backend import Sandbox


def crash(sandbox: Sandbox, job: str, part: str | None = None, *, before=lambda: None) -> None:
    """Begin a part with a client of its own, call `before`, and let the client's lease end."""
    worker = sandbox.client()
    _running = Progress(worker, job, total=10, part=part).begin()
    before()
    worker.reachable = False
    for session in worker.sessions():
        sandbox.server.revoke(session.lease)
