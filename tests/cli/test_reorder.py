"""Global options can appear anywhere on the command line, except after the command that `coord lock` runs.

The last test is about the text that the command prints for an error.
"""

from __future__ import annotations

import pytest

from coord.cli.main import reorder
from coord.cli.output import error_message
from coord.errors import CallTimeout, LockTimeout, Unavailable


@pytest.mark.parametrize(
    ("words", "reordered"),
    [
        ("get k -w json", "-w json get k"),
        ("get k -w=json --prefix", "-w=json get k --prefix"),
        ("get --insecure-skip-tls-verify=true k", "--insecure-skip-tls-verify get k"),
        ("get k --endpoints", "--endpoints get k"),
        ("lock n --ttl 3 -- cmd --ttl 4", "lock --ttl 3 n -- cmd --ttl 4"),
        ("lock n --ttl=3 --no-wait cmd", "lock --ttl=3 --no-wait n cmd"),
        ("lock --timeout 1 n cmd --user root", "lock --timeout 1 n cmd --user root"),
        ("lock n --endpoints x cmd --endpoints y", "--endpoints x lock n cmd --endpoints y"),
        ("--endpoints x lock n -w json", "--endpoints x -w json lock n"),
        ("lock n -- git checkout -- file", "lock n -- git checkout -- file"),
        ("lock n --unknown", "lock n --unknown"),
        ("lock n -h", "lock -h n"),
        ("register s a --ttl 3", "register s a --ttl 3"),
        ("put lock x --user u", "--user u put lock x"),
        ("", ""),
    ],
)
def test_options_are_moved(words: str, reordered: str) -> None:
    """`reorder` moves global options to the front, and those of `lock` before its name, which is where click expects
    them. The words of the command that `lock` runs stay where they are.
    """
    assert reorder(words.split()) == reordered.split()


def test_error_messages_contain_their_causes() -> None:
    """The message is followed by those of its causes, except for a timeout, which adds nothing, and a cause that it
    already quotes.
    """
    lost = Unavailable("connection refused")
    late = CallTimeout("no lease was granted in time")
    late.__cause__ = lost
    timeout = LockTimeout("not won")
    timeout.__cause__ = late
    assert error_message(timeout) == "not won: connection refused"

    again = CallTimeout("too late: connection refused")
    again.__cause__ = lost
    assert error_message(again) == "too late: connection refused"

    assert error_message(lost) == "connection refused"
