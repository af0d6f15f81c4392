"""Checks and explains who owns a server's directories."""

import os
import shlex
import sys
from pathlib import Path

from coord._system import files
from coord.server.config.errors import ConfigError


def refuse_root(*directories: str) -> None:
    """Keep root from creating files where a server that runs as another user could not read them.

    Raises:
        ConfigError: If this process runs as root, and a directory, or the parent of a new one, belongs to another user.
    """
    if files.user_id() != 0:
        return

    for directory in filter(None, directories):
        path = _nearest_existing(directory)
        status = path.stat()
        if status.st_uid != 0:
            raise ConfigError(
                f"{path} belongs to user ID {status.st_uid}, who could not read the files that root creates. Nothing "
                f"was changed. Run the command as that user:\n  setpriv --reuid={status.st_uid} "
                f"--regid={status.st_gid} --clear-groups coord {shlex.join(sys.argv[1:])}"
            )


def explain_error(error: OSError, *directories: str) -> str:
    """Return the text of an error. If access to one of `directories` was denied, add the owner and the remedy."""
    user = files.user_id()
    if user is None or not isinstance(error, PermissionError) or not error.filename:
        return str(error)

    denied = Path(error.filename).absolute()
    for name in filter(None, directories):
        directory = Path(name).absolute()
        if denied.is_relative_to(directory) or directory.is_relative_to(denied):
            path = _nearest_existing(denied)
            status = path.stat()
            quoted = shlex.quote(str(directory))
            return (
                f"{error}. The server runs as user ID {user}, and {path} belongs to user ID {status.st_uid} and has "
                f"mode {status.st_mode & 0o777:o}. Run the server as the owner, or give it the directory with "
                f"`mkdir -p {quoted} && chown -R {user} {quoted}`; it must also be able to enter the parents."
            )
    return str(error)


def _nearest_existing(path: str | Path) -> Path:
    """Return the path, or its nearest parent that exists and is visible to this user."""
    absolute = Path(path).absolute()
    return next(candidate for candidate in (absolute, *absolute.parents) if os.path.exists(candidate))
