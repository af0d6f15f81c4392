"""Tells a program that a person has started from a service, a cron job or a build."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from pathlib import Path

if sys.platform == "linux":

    def is_attended() -> bool:
        """Return whether this process has a terminal or a graphical display of its own account."""
        # sudo gives its command a new terminal, which belongs to the target account.
        account = os.geteuid()
        if os.environ.get("SUDO_UID", str(account)) != str(account):
            return False

        for device in (*_terminals(), *_displays()):
            with suppress(OSError):
                if os.stat(device).st_uid == account:
                    return True
        return False

    def _terminals() -> list[int | str]:
        """Return the standard streams that are terminals, and the controlling terminal, which survives redirections."""
        import psutil

        terminals: list[int | str] = [stream for stream in (0, 1, 2) if os.isatty(stream)]
        with suppress(psutil.Error, OSError):  # there is no /proc
            terminals += filter(None, [psutil.Process().terminal()])

        # Jupyter detaches a kernel from the terminal in which a person has started the notebook's server.
        with suppress(psutil.Error, OSError, KeyError, ValueError):
            terminals += filter(None, [psutil.Process(int(os.environ["JPY_PARENT_PID"])).terminal()])
        return terminals

    def _displays() -> list[Path]:
        """Return the files that show whose display this is. An X server's socket may be root's, unlike its cookie."""
        files = []
        if wayland := os.environ.get("WAYLAND_DISPLAY"):
            files.append(Path(os.environ.get("XDG_RUNTIME_DIR", "/"), wayland))
        if display := os.environ.get("DISPLAY"):
            number = display.removeprefix(":").partition(".")[0]
            cookie = os.environ.get("XAUTHORITY") or os.path.expanduser("~/.Xauthority")
            files += [Path(f"/tmp/.X11-unix/X{number}"), Path(cookie)]
        return files

else:

    def is_attended() -> bool:
        """Return True, because only Linux tells the two apart."""
        return True
