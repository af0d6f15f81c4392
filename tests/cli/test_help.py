"""The help pages are the same with every supported version of click. `nox -s oldest` runs this with the oldest."""

import click
import pytest

from coord.cli.parsing import Argument
from tests.support.cli import run_cli
from tools.docs.commands import walk


@pytest.fixture(autouse=True)
def _terminal_width(monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")


def test_a_help_page_lists_the_arguments_before_the_options(capsys):
    code, out, _ = run_cli(capsys, "config", "diff", "--help")

    assert code == 0
    assert out.startswith(
        "Usage: coord config diff [OPTIONS] PREFIX BEFORE [AFTER]\n"
        "\n"
        "  Show the fields that differ between two revisions.\n"
        "\n"
        "Positional arguments:\n"
        "  PREFIX   Prefix of the keys of the configuration.\n"
        "  BEFORE   A revision in the history.\n"
        "  [AFTER]  Another revision; the current state by default.\n"
        "\n"
        "Options:\n"
    )


def test_every_command_has_a_help_page_that_describes_its_arguments_once(capsys):
    for path, command in walk().items():
        code, out, _ = run_cli(capsys, *path[1:], "--help")
        assert code == 0, path

        arguments = [parameter for parameter in command.params if isinstance(parameter, click.Argument)]
        assert out.count("Positional arguments:") == (1 if arguments else 0), path

        unwrapped = " ".join(out.split())
        for argument in arguments:
            assert isinstance(argument, Argument), f"{path}: use coord.cli.parsing.argument"
            assert argument.description in unwrapped, path


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("doctr", "Error: No such command 'doctr'. Did you mean 'doctor'?"),
        ("xyzzy", "Error: No such command 'xyzzy'."),
    ],
)
def test_an_unknown_command_gets_a_suggestion_if_one_is_similar(capsys, name, message):
    code, _, err = run_cli(capsys, name)

    # 2 is the exit code for incorrect usage.
    assert code == 2
    assert err.splitlines()[-1] == message


def test_shell_completion_offers_choices_as_the_command_accepts_them(capsys, monkeypatch):
    """The variables are what bash sets to complete the word after the role's name. The choices must be in
    lower case.
    """
    monkeypatch.setenv("_COORD_COMPLETE", "bash_complete")
    monkeypatch.setenv("COMP_WORDS", "coord role grant-permission shop ")
    monkeypatch.setenv("COMP_CWORD", "4")

    _, out, _ = run_cli(capsys)

    assert out.split() == ["plain,read", "plain,write", "plain,readwrite"]
