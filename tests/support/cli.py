"""Runs the `coord` command inside the test's process."""

from typing import NamedTuple

import pytest

from coord.cli.main import main


class CliResult(NamedTuple):
    """The exit code, standard output and standard error of a command."""

    code: int
    out: str
    err: str


def run_cli(capsys: pytest.CaptureFixture[str], *words: str) -> CliResult:
    """Run `coord` with these arguments, and return its exit code, standard output and standard error."""
    with pytest.raises(SystemExit) as ended:
        main(words)

    written = capsys.readouterr()
    code = ended.value.code
    assert code is None or isinstance(code, int)
    return CliResult(code or 0, written.out, written.err)
