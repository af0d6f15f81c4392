"""The documentation matches the code (differences from etcd, commands), and all pages can be reached."""

import re
from pathlib import Path

import pytest

from coord._client import local_server
from coord._wire.methods import METHODS
from coord.server.run.proxy import FLAGS as PROXY_FLAGS
from tests.conformance.differences import DIFFERENCES
from tests.style.sources import report, text_files
from tests.support import compatibility
from tests.support.documents import programs_in

ROOT = Path(__file__).parents[2]
PAGES = sorted((ROOT / "docs").rglob("*.md"))
OUTSIDE_THE_SITE = sorted(ROOT.glob("*.md"))
LINK_TARGET = re.compile(r"\]\(([^)\s]+)\)")
FENCED_BLOCK = re.compile(r"^ *```(\w*)[^\n]*\n(.*?)^ *```", re.S | re.M)  # its language, and its content


def text(name: str) -> str:
    return (ROOT / name).read_text(encoding="utf-8")


def test_page_on_compatibility_is_complete() -> None:
    """The page is generated, so after a change run ``python -m tests.support.compatibility``. A difference appears on
    it under the methods or URLs in its `about`.
    """
    assert compatibility.PAGE.read_text(encoding="utf-8") == compatibility.document()

    for difference in DIFFERENCES:
        assert set(difference.about) <= set(METHODS) | set(compatibility.PATHS)
        assert bool(difference.about) == (difference.answer("bundled") != difference.answer("etcd37")), (
            f"{difference.case} needs an `about` if and only if the bundled server differs from etcd 3.7"
        )


def test_all_flags_of_the_proxies_are_documented() -> None:
    """Each flag of `grpc-proxy` has a table row with its name and its default."""
    # A row begins like this: | `--name` | `default` |
    documented = re.findall(r"^\| `--([\w-]+)` \| `?([^`|]*)", text("docs/operations/proxies.md"), re.M)
    assert {(name, default) for name, _, default, _ in PROXY_FLAGS["grpc-proxy"]} <= set(documented)


def test_all_environment_variables_are_documented() -> None:
    """The variables that the source reads, or names with one of our prefixes, are exactly those on the
    reference page.
    """
    read = r'(?:os\.environ(?:\.\w+\(|\[)|getenv\(|envvar=)"(\w+)"'  # such as os.environ.get("HOME")
    named = r'"((?:COORD|ETCDCTL|ETCD_LOCK)_[A-Z_]+)"'  # such as "COORD_ENDPOINTS"
    accessed = f"{read}|{named}"

    files = [path for folder in ("coord", "recipes", "integrations") for path in (ROOT / folder).rglob("*.py")]
    used = {"".join(match) for path in files for match in re.findall(accessed, path.read_text(encoding="utf-8"))}
    used |= {*local_server._CONTAINER_VARIABLES, *local_server._CONTAINER_DIRECTORIES}
    documented = set(re.findall(r"`([A-Z][A-Z_0-9]+|container)`", text("docs/reference/environment.md")))

    # The page also has these words in capitals, which the search of the source does not find.
    assert used == documented - {"NAME", "ERROR", "ETCD_DATA_DIR", "ETCD_CONFIG_FILE"}


@pytest.mark.parametrize("path", OUTSIDE_THE_SITE, ids=lambda path: str(path.relative_to(ROOT)))
def test_links_work(path: Path) -> None:
    """Relative links and anchors in the top-level Markdown files must exist. `nox -s docs` checks the links of the
    site.
    """
    for target in LINK_TARGET.findall(path.read_text(encoding="utf-8")):
        if "://" in target:
            continue

        file, _, anchor = target.partition("#")
        found = (path.parent / file).resolve() if file else path
        assert found.exists(), f"{path.name} links to {target}"
        if anchor:
            headings = re.findall(r"^#+ (.+)$", found.read_text(encoding="utf-8"), re.M)
            anchors = {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}
            assert anchor in anchors, f"{path.name} links to {target}"


def test_all_pages_are_in_the_navigation() -> None:
    # An entry is "- Title: page.md" or "- page.md".
    listed = re.findall(r"^ +- (?:.+: )?(\S+\.md)$", text("mkdocs.yml"), re.M)
    assert sorted(listed) == sorted(path.relative_to(ROOT / "docs").as_posix() for path in PAGES)


def test_generated_pages_say_how_to_see_their_content() -> None:
    """GitHub shows the source of a page, and with it the comment that the site drops."""
    for path in PAGES:
        page = path.read_text(encoding="utf-8")
        if "render_macros: true" in page:
            assert re.search(r"^\{# .*`make docs`.* #\}$", page, re.M), path.name


def test_tabs_and_warnings_use_the_syntax_of_github() -> None:
    """GitHub shows the markers of MkDocs as text. It knows ``<details>``, and quotes that begin with ``[!WARNING]``."""
    for path in PAGES:
        assert not re.search(r'^ *(=== "|!!! |\?\?\?\+? |///)', path.read_text(encoding="utf-8"), re.M), path.name


def shell_commands(page: str) -> list[str]:
    """Return the lines that a reader would paste: those of shell blocks, and the indented ones outside any block."""
    # The text of a list is indented too, and its links can have anchors.
    outside_blocks = LINK_TARGET.sub("", FENCED_BLOCK.sub("", page))
    commands = re.findall(r"^ {4}(.+)", outside_blocks, re.M)

    for language, block in FENCED_BLOCK.findall(page):
        if language == "console":
            commands += re.findall(r"^ *\$ (.+)", block.replace("\\\n", ""), re.M)
        elif language in ("", "sh", "bash", "shell", "zsh"):
            commands += block.splitlines()
    return commands


def test_no_shell_command_has_a_comment() -> None:
    """At its prompt, zsh, the shell of macOS, takes a comment for further arguments, or for a command."""
    pages = [path for path in text_files() if path.suffix == ".md"]
    commands = [(path, command) for path in pages for command in shell_commands(text(str(path)))]

    # One command from each kind of block shows that all kinds are found.
    assert {"make demo", "coord doctor", "coord get greeting"} <= {command for _, command in commands}
    report([f"{path}: {command}" for path, command in commands if "#" in command])


def test_indented_and_titled_programs_are_found() -> None:
    """`programs_in` extracts the examples that other tests check. It must find a `python` block inside a list, and skip
    `py` blocks.
    """
    page = '1. A step\n\n    ```python title="a.py"\n    if a:\n        b\n    ```\n\n'
    page += "```py\nc\n```\n\n```python\nd\n```\n"
    assert programs_in(page) == ["if a:\n    b\n", "d\n"]


def test_no_example_stores_data_below_the_name_of_a_lock() -> None:
    """Lock waiters would have to read such a key, and Go clients would mistake it for a contender."""
    examples = [text(str(path.relative_to(ROOT))) for path in OUTSIDE_THE_SITE + PAGES]
    examples += [path.read_text(encoding="utf-8") for path in (ROOT / "recipes").rglob("*.py")]

    for example in examples:
        doctests = re.findall(r"^ +>>> .*?\n\n", example, re.S | re.M)
        for program in programs_in(example) + doctests:
            # For example, lock("stock") together with put("stock/apples", ...) is an offence.
            names = re.findall(r"\b(?:lock|rlock|locks|election)\(\"([^\"]+)\"", program)
            keys = re.findall(r"\bput\(\"([^\"]+)\"", program)
            assert not [key for key in keys for name in names if key.startswith(f"{name}/")], program
