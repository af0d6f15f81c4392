"""The documentation matches the code (errors, flags, differences from etcd, commands), and all links work."""

from __future__ import annotations

import inspect
import re
from pathlib import Path

import pytest
import typer.main

from coord import errors
from coord._wire.methods import METHODS
from coord.cli.main import app
from coord.errors import CoordError
from coord.server.config.flag_table import FLAGS
from coord.server.run.proxy import FLAGS as PROXY_FLAGS
from tests.conformance.differences import DIFFERENCES
from tests.support import compatibility

ROOT = Path(__file__).parents[2]
DOCUMENTS = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", ROOT / "SECURITY.md", *sorted((ROOT / "docs").rglob("*.md"))]


def text(name: str) -> str:
    return (ROOT / name).read_text(encoding="utf-8")


def rows(document: str, heading: str) -> list[str]:
    """The rows of the table whose header begins with `heading`."""
    lines = text(document).splitlines()
    start = next(number for number, line in enumerate(lines) if line.startswith(heading))
    found = []
    for line in lines[start + 2 :]:
        if not line.startswith("|"):
            break
        found.append(line)
    return found


def error_row(kind: type[CoordError]) -> str:
    """The row of an error in docs/guides/client.md; to update the table, copy the output of the failed test."""
    bases = ", ".join(base.__name__ for base in kind.__bases__)
    retryable, outcome_known = ("yes" if fact else "no" for fact in (kind.retryable, kind.outcome_known))
    meaning = " ".join((inspect.getdoc(kind) or "").partition("\nAttributes:")[0].split())
    return f"| `{kind.__name__}` | {bases} | {retryable} | {outcome_known} | {meaning} |"


def test_table_of_errors_is_complete() -> None:
    kinds = [kind for kind in vars(errors).values() if isinstance(kind, type) and issubclass(kind, CoordError)]
    assert rows("docs/guides/client.md", "| error |") == [error_row(kind) for kind in kinds]


def test_table_of_server_flags_is_complete() -> None:
    expected = [
        f"| `--{flag.name}` | {f'`{flag.default}`' if flag.default else ''} | {flag.text} |"
        for flag in FLAGS.values()
        if flag.text
    ]
    assert rows("docs/operations/server.md", "| flag |") == expected


def test_page_on_compatibility_is_complete() -> None:
    """After a change run ``python -m tests.support.compatibility``."""
    assert compatibility.PAGE.read_text(encoding="utf-8") == compatibility.document()
    for each in DIFFERENCES:
        assert set(each.about) <= set(METHODS) | set(compatibility.PATHS)
        assert bool(each.about) == (each.answer("bundled") != each.answer("etcd37")), f"what is {each.case} about?"


def test_all_flags_of_the_proxies_are_documented() -> None:
    documented = re.findall(r"^\| `--([\w-]+)` \| `?([^`|]*)", text("docs/operations/proxies.md"), re.M)
    assert {(name, default) for name, _, default, _ in PROXY_FLAGS["grpc-proxy"]} <= set(documented)


def test_all_commands_and_options_are_documented() -> None:
    page = text("docs/reference/cli.md")
    commands = typer.main.get_command(app).commands  # type: ignore[attr-defined]  # it is a group
    for name, command in commands.items():
        assert re.search(rf"^## coord .*\b{name}\b", page, re.M), (
            f"docs/reference/cli.md has no section on coord {name}"
        )
        for parameter in command.params:
            for option in parameter.opts:
                if option.startswith("--") and name != "server":
                    assert option in page, f"docs/reference/cli.md does not mention {option} of coord {name}"
    for parameter in typer.main.get_command(app).params:
        for option in parameter.opts:
            assert option in page or option == "--write-out", f"docs/reference/cli.md does not mention {option}"


@pytest.mark.parametrize("path", DOCUMENTS, ids=lambda path: str(path.relative_to(ROOT)))
def test_links_work(path: Path) -> None:
    for target in re.findall(r"\]\(([^)\s]+)\)", path.read_text(encoding="utf-8")):
        if "://" in target:
            continue
        file, _, anchor = target.partition("#")
        found = (path.parent / file).resolve() if file else path
        assert found.exists(), f"{path.name} links to {target}"
        if anchor:
            headings = re.findall(r"^#+ (.+)$", found.read_text(encoding="utf-8"), re.M)
            anchors = {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}
            assert anchor in anchors, f"{path.name} links to {target}"


def test_index_links_all_pages() -> None:
    index = text("docs/index.md")
    for path in (ROOT / "docs").rglob("*.md"):
        name = str(path.relative_to(ROOT / "docs"))
        assert name == "index.md" or f"({name})" in index, f"docs/index.md does not link {name}"


def test_no_example_stores_data_below_the_name_of_a_lock() -> None:
    """Lock waiters would have to read such a key, and Go clients would mistake it for a contender."""
    examples = [text(str(path.relative_to(ROOT))) for path in DOCUMENTS]
    examples += [path.read_text(encoding="utf-8") for path in (ROOT / "recipes").glob("*.py")]
    for example in examples:
        for program in re.findall(r"^```python\n(.*?)^```|^( +>>> .*?)\n\n", example, re.S | re.M):
            names = re.findall(r"\b(?:lock|rlock|locks|election|synchronized)\(\"([^\"]+)\"", "".join(program))
            keys = re.findall(r"\bput\(\"([^\"]+)\"", "".join(program))
            assert not [key for key in keys for name in names if key.startswith(f"{name}/")], program
