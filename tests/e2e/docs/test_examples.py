"""The examples in the documentation and in docstrings run unmodified."""

import os
import shlex
import signal
import sys
from pathlib import Path

import pytest

import coord
from tests.e2e.client.docstring_examples import EXAMPLES, check_examples
from tests.support import tutorial
from tests.support.documents import DOCUMENTS, check_programs

WITHOUT_LOOP_SIGNAL_HANDLERS = """
import asyncio
asyncio.SelectorEventLoop.add_signal_handler = asyncio.AbstractEventLoop.add_signal_handler
"""


@pytest.mark.parametrize("path", DOCUMENTS, ids=lambda path: path.stem)
def test_the_examples_of_a_page_run(path: Path, tmp_path: Path) -> None:
    """`check_programs` runs the page's programs, and compares their output with their `# ->` comments."""
    check_programs(path, [sys.executable, "-W", "error"], tmp_path)


def test_the_last_program_of_the_tutorial_stops_cleanly(coord_client: coord.Client, tmp_path: Path) -> None:
    """The tutorial's app.py registers itself, leads an election and follows a setting. SIGTERM removes its keys.

    The `coord_client` fixture points the environment, and so the program, at the test's server. The event loop's
    `add_signal_handler` raises `NotImplementedError`, as it does on Windows.
    """
    files = {title: text for _, title, text in tutorial.BLOCK.findall(tutorial.PAGE.read_text(encoding="utf-8"))}
    (tmp_path / "app.py").write_text(WITHOUT_LOOP_SIGNAL_HANDLERS + files["app.py"], encoding="utf-8")
    terminal = tutorial.Terminal(tmp_path, "app", dict(os.environ))
    terminal.run(f"{shlex.quote(sys.executable)} -u -W error app.py alice")

    try:
        terminal.expect("Hello from alice, the leader.")
        assert len(coord_client.instances("greeter")) == 1
        coord_client.config("/greeter/").update({"greeting": "Howdy"})
        terminal.expect("The greeting is Howdy.")
    finally:
        terminal.finish(signal.SIGTERM)

    lines = [line for line in terminal.log.read_text().splitlines() if not line.endswith("the leader.")]
    assert lines[1:] == ["The greeting is Hello.", "The greeting is Howdy.", "alice has stopped."]
    assert not coord_client.instances("greeter")
    assert coord_client.election("announcer").leader() is None


def test_the_documentation_has_examples() -> None:
    """If no pages were found, `test_the_examples_of_a_page_run` would check nothing."""
    assert len(DOCUMENTS) >= 8


@pytest.mark.parametrize("name", EXAMPLES)
def test_examples_in_docstrings_run(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """`check_examples` runs the `>>>` lines of one recipe's docstring, and compares what they print."""
    check_examples(name, EXAMPLES[name], monkeypatch)
