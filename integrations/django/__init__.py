"""Django: a setting for the server, leader-only management commands, and responses to lock conflicts.

``INSTALLED_APPS = ["coord.integrations.django"]`` applies the setting ``COORD``; see `coord.integrations.django.apps`.
It also adds ``manage.py migrate_once``, which ``management/`` exposes and `coord.integrations.django.migrate` defines.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Any

import coord

try:
    from django.core.management.base import BaseCommand
    from django.http import HttpRequest, HttpResponse
    from django.utils.deprecation import MiddlewareMixin
except ImportError as error:
    raise ImportError("coord.integrations.django needs Django: pip install django") from error


class LockMiddleware(MiddlewareMixin):
    """Responds with status 409 if a view times out waiting for a lock.

    The status is 503 if coord's server is unreachable:

    ```python
    @coord.lock("reports/{pk}", timeout=0)
    def report(request, pk): ...
    ```
    """

    def process_exception(self, request: HttpRequest, exception: Exception) -> HttpResponse | None:
        """Respond to a busy lock or an unreachable server. Django handles all other exceptions."""
        if isinstance(exception, coord.LockTimeout):
            return HttpResponse(b"Another request or process holds the lock.", status=409)
        if isinstance(exception, (coord.CallTimeout, coord.Unavailable)):
            return HttpResponse(b"The coordination server is unreachable.", status=503)
        return None


class LeaderCommand(BaseCommand, ABC):
    """A management command that runs in one process of the cluster at a time. The other processes are on standby.

    ```python
    class Command(LeaderCommand):
        def handle_leader(self, leader, *args, **options):
            while not leader.ended.wait(60):
                send_reminders()
    ```

    SIGTERM shuts the command down cleanly, so that the next process takes over immediately.

    Attributes:
        election: Name of the election. Defaults to the application and command names, such as "shop.remind".
        ttl: Seconds after which another process takes over if this one is killed.
    """

    election: str = ""
    ttl: float = 10

    def handle(self, *args: Any, **options: Any) -> str | None:
        """Wait for leadership, then call `handle_leader`. Repeat if leadership is lost or it raises."""
        name = self.election or type(self).__module__.replace(".management.commands", "")
        output: str | None = coord.election(name, ttl=self.ttl).leader_only(self.handle_leader).run(*args, **options)
        return output

    @abstractmethod
    def handle_leader(self, leader: coord.Leadership, *args: Any, **options: Any) -> str | None:
        """Do the command's work. Return when ``leader.ended`` is set, because another process may then lead."""
