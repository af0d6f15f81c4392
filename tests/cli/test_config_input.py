"""`set` and `apply` read from standard input, so that a secret need not be on a command line."""

import io

import pytest

from tests.support.cli import run_cli


@pytest.fixture
def piped(coord_server, capsys, monkeypatch):
    def run(content, *words):
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(content)))
        return run_cli(capsys, "--endpoints", coord_server.url, "--command-timeout", "20", "config", *words)

    return run


@pytest.mark.parametrize(
    ("content", "value"),
    [(b"plum", "plum"), (b"plum\n", "plum"), (b"\xef\xbb\xbfplum\r\n", "plum"), (b" a\nb\n\n", " a\nb\n")],
)
def test_set_reads_one_value(piped, coord_client, content, value):
    assert piped(content, "set", "/app/", "user=-", "--stdin", "db/password").code == 0
    assert coord_client.config("/app/").stored().texts == {"user": "-", "db/password": value}


@pytest.mark.parametrize(
    ("content", "words"),
    [
        (b"password: plum", ["-"]),
        (b'{"password": "plum"}', ["/dev/stdin", "--format=json"]),
        (b'password = "plum"', ["-", "--format=toml"]),
    ],
)
def test_apply_reads_a_document(piped, coord_client, content, words):
    assert piped(content, "apply", "/app/", *words).code == 0
    assert coord_client.config("/app/").stored().texts == {"password": "plum"}


@pytest.mark.parametrize(
    ("content", "words", "cause"),
    [
        (b"\n", ["set", "/app/", "--stdin=password"], "is empty"),
        ("plum".encode("utf-16"), ["set", "/app/", "--stdin=password"], "not UTF-8"),
        (b"plum\npear\n", ["set", "/app/", "--stdin=token", "--stdin=password"], "only one field"),
        (b"", ["apply", "/app/", "-"], "is empty"),
        (b"password: [plum", ["apply", "/app/", "-"], "<stdin>"),
    ],
)
def test_bad_input_changes_nothing(piped, coord_client, content, words, cause):
    result = piped(content, *words)

    assert result.code != 0
    assert cause in result.err
    assert "plum" not in result.err
    assert not coord_client.config("/app/").history()
