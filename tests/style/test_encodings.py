"""The library names the encoding of every text file. The default on Windows is the code page, and not UTF-8."""

import ast
from collections.abc import Iterator

import pytest

from tests.style.sources import Source, library, report, sample

ENCODING_POSITION = {"read_text": 0, "write_text": 1, "open": 3, "os.fdopen": 3}


def without_encoding(source: Source) -> Iterator[str]:
    """Find the calls that read or write text in the default encoding."""
    for node in ast.walk(source.tree):
        if not isinstance(node, ast.Call):
            continue

        name = ast.unparse(node.func)
        if name.endswith((".read_text", ".write_text")):
            name = name.rpartition(".")[2]
        if name not in ENCODING_POSITION:
            continue

        is_binary = name.endswith("open") and any("b" in ast.unparse(mode) for mode in node.args[1:2])
        has_keyword = any(keyword.arg == "encoding" for keyword in node.keywords)
        if not (is_binary or has_keyword or len(node.args) > ENCODING_POSITION[name]):
            yield f"{source.path}:{node.lineno}: {name}() needs an encoding"


@pytest.mark.slow
def test_text_files_have_an_encoding() -> None:
    report([offence for source in library() for offence in without_encoding(source)])


@pytest.mark.parametrize("call", ["path.read_text()", "path.write_text(text)", "open(path)", "open(path, 'w')"])
def test_a_missing_encoding_is_found(call: str) -> None:
    assert list(without_encoding(sample(call)))
