"""The files of ``coord render``, without a server: templates that are being edited, and commands that hang."""

import sys
from unittest.mock import Mock

import pytest

from coord.cli.coordination import render


def test_an_included_template_is_read_once(tmp_path):
    (tmp_path / "main.j2").write_text("{% include 'part.j2' %}")
    (tmp_path / "part.j2").write_text("lines")
    target = tmp_path / "proxy.conf"
    files = render.Files({target: render.load(str(tmp_path / "main.j2"), Mock())}, check=None, reload=None)
    files.update()

    (tmp_path / "part.j2").write_text("")  # as in the middle of a save
    files.update()
    assert target.read_text() == "lines"


@pytest.mark.skipif(sys.platform == "win32", reason="needs a POSIX shell")
@pytest.mark.parametrize("option", ["check", "reload"])
def test_a_command_that_hangs_is_killed_and_tried_again(option, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "main.j2").write_text("lines")
    commands = {"check": None, "reload": None, option: "test -e repaired || sleep 600; touch finished"}
    files = render.Files({tmp_path / "proxy.conf": render.load("main.j2", Mock())}, **commands)

    with monkeypatch.context() as patch:
        patch.setattr(render, "COMMAND_SECONDS", 0.1)
        with pytest.raises(RuntimeError, match=f"the {option} command was killed"):
            files.update()
    assert not (tmp_path / "finished").exists()

    (tmp_path / "repaired").touch()
    files.update()
    assert (tmp_path / "finished").exists()
    assert (tmp_path / "proxy.conf").read_text() == "lines"
