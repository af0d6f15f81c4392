"""Runs the `coord` command inside the test's process."""

from __future__ import annotations

import pytest

from coord.cli.main import main


def run_cli(capsys: pytest.CaptureFixture[str], *words: str) -> tuple[int, str, str]:
    """Run `coord` with these arguments, and return its exit code, standard output and standard error."""
    with pytest.raises(SystemExit) as ended:
        main(words)

    written = capsys.readouterr()
    code = ended.value.code
    assert code is None or isinstance(code, int)
    return code or 0, written.out, written.err
