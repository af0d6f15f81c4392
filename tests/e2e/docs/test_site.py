"""The built site has an entry for every public name, no broken links, and no resources from other hosts.

`pages()` maps each URL to its HTML. An entry is the block that documents one object in the API reference, and
`entries()` maps dotted names to their HTML. `report` fails the test if its list of problems is not empty.
"""

import functools
import html
import importlib
import inspect
import re
from collections import defaultdict
from collections.abc import Iterator
from urllib.parse import unquote, urldefrag, urljoin

import pytest

from coord.server.config.flag_table import FLAGS
from tests.style.sources import ROOT, report
from tools.api_listing import LISTING
from tools.docs.commands import walk

SITE = ROOT / "build/site"
FACADES = ["coord", "coord.aio", "coord.types", "coord.events", "coord.ops"]
MODULES = [
    "coord.errors",
    *(f"coord.testing.{path.stem}" for path in (ROOT / "coord/testing").glob("[a-z]*.py")),
    *(f"coord.integrations.{path.stem}" for path in (ROOT / "integrations").glob("[a-z]*")),
]

pytestmark = pytest.mark.skipif(not SITE.exists(), reason="`nox -s docs` builds the site and runs these tests")


@functools.cache
def pages() -> dict[str, str]:
    """Map the URL of each page to its HTML."""
    paths = SITE.rglob("index.html")
    return {f"/{path.relative_to(SITE)}".removesuffix("index.html"): path.read_text("utf-8") for path in paths}


@functools.cache
def anchors(url: str) -> set[str]:
    return set(re.findall(r' id="([^"]+)"', pages()[url]))


@functools.cache
def entries() -> dict[str, str]:
    """Map the path of each documented object to its HTML, without that of its members."""
    parts = (part for page in pages().values() for part in page.split('<div class="doc doc-object')[1:])
    return {match[1]: part for part in parts if (match := re.search(r'<h\d id="([^"]+)"', part))}


def public_names() -> Iterator[tuple[str, object]]:
    """Yield the dotted path and the value of everything that the reference must list."""
    for name in FACADES:
        module = importlib.import_module(name)
        yield from ((f"{name}.{member}", getattr(module, member)) for member in module.__all__)
    for name in MODULES:
        for member, value in vars(importlib.import_module(name)).items():
            if not member.startswith("_") and getattr(value, "__module__", None) == name and callable(value):
                yield f"{name}.{member}", value


def public_members(kind: type) -> Iterator[tuple[str, object]]:
    """Yield the methods and properties that coord defines, including inherited ones."""
    for base in kind.__mro__:
        for name, value in vars(base).items() if base.__module__.startswith("coord") else ():
            if not name.startswith("_") and (inspect.isroutine(value) or isinstance(value, property)):
                yield name, value


def test_every_public_name_has_an_anchor() -> None:
    """Each name that the public modules export can be linked to, as an `id` on some page."""
    found = set().union(*map(anchors, pages()))
    report([path for path, value in public_names() if path not in found and not inspect.ismodule(value)])


def test_every_function_class_and_method_has_an_entry_with_its_signature() -> None:
    # An object can be exported under several names, and needs an entry under only one of them.
    paths = defaultdict(list)
    for path, value in public_names():
        if inspect.isfunction(value) or inspect.isclass(value):
            paths[value].append(path)

    expected: dict[str, object] = {}
    for value, aliases in paths.items():
        path = next((alias for alias in aliases if alias in entries()), aliases[0])
        expected[path] = value
        if inspect.isclass(value):
            expected |= {f"{path}.{name}": member for name, member in public_members(value)}

    # Make sure that the collection above found something.
    assert {"coord.Lock.acquire", "coord.aio.Client.lock", "coord.integrations.fastapi.Coord"} <= expected.keys()
    report([f"{path} has no entry" for path in expected if path not in entries()])
    functions = [path for path, value in expected.items() if inspect.isfunction(value)]
    report([f"{path} has no signature" for path in functions if "doc-signature" not in entries()[path]])


def test_every_public_attribute_is_documented() -> None:
    """Each member of a class in `LISTING`, the file that lists the public API, must appear on the site.

    The site is built without importing the code, so it can miss an attribute because of how it is assigned.
    """
    checked = set()
    missing = []
    for path in re.findall(r"^[\w.]+", LISTING.read_text("utf-8"), re.M):
        owner, _, name = path.rpartition(".")
        if name.startswith("_") or owner in FACADES or owner not in entries():  # an alias has only an anchor
            continue

        checked.add(path)
        if owner.startswith("coord.errors."):  # an exception lists its attributes in its own entry
            found = re.search(rf">{name}(</| = )", entries()[owner]) is not None
        else:
            found = path in entries()
        if not found:
            missing.append(path)

    assert {"coord.Job.id", "coord.aio.Lock.name", "coord.errors.JobLost.attempts"} <= checked
    report(missing)


def test_signatures_are_wrapped() -> None:
    """No line of a signature exceeds 120 characters. Without a formatter, the build leaves each one on one line."""
    too_long = []
    for path, entry in entries().items():
        for signature in re.findall(r'<div class="doc-signature.*?</pre>', entry, re.S):
            lines = html.unescape(re.sub(r"<[^>]*>", "", signature)).splitlines()
            if any(len(line) > 120 for line in lines):
                too_long.append(path)
    report(too_long)


def test_all_options_of_all_commands_are_listed() -> None:
    """`walk()` returns `coord` and all its subcommands. Their positional arguments, which have no "-", are left out."""
    options = {option for command in walk().values() for parameter in command.params for option in parameter.opts}
    page = pages()["/reference/commands/"]
    report([option for option in options if option[0] == "-" and f"<code>{option}</code>" not in page])


def test_all_server_flags_are_listed() -> None:
    """Flags without a help text are exempt."""
    page = pages()["/reference/server-flags/"]
    report([name for name, flag in FLAGS.items() if flag.text and f"<code>--{name}</code>" not in page])


def test_links_work() -> None:
    """Zensical checks only the links in the Markdown files, not those in docstrings and generated text."""
    broken = []
    for url, page in pages().items():
        for link in set(re.findall(r'<a [^>]*href="([^":]+)"', page)):
            target, anchor = urldefrag(urljoin(url, link))
            if target in pages():
                works = not anchor or unquote(anchor) in anchors(target)
            else:
                works = (SITE / target.lstrip("/")).is_file()
            if not works:
                broken.append(f"{url} links to {link}")
    report(broken)


def test_the_syntax_of_github_becomes_tabs_and_boxes() -> None:
    assert re.findall(r'<label for="__tabbed_1_\d">(\w+)<', pages()["/manual/locks/"]) == ["Blocking", "asyncio"]
    assert 'class="admonition warning"' in pages()["/migration/redis/"]
    report([url for url, page in pages().items() if re.search(r"<details open>|<p>(\[!|///)", page)])


def test_the_site_has_the_logo_of_the_console() -> None:
    assert (SITE / "assets/icon.svg").read_bytes() == (ROOT / "coord/console/static/icon.svg").read_bytes()


def test_nothing_is_loaded_from_other_hosts() -> None:
    """No script, style, image or frame has an external URL, and no element has the class "mermaid".

    The theme loads Mermaid from a CDN as soon as a page has an element of that class.
    """
    loading = r'<(?:script|link(?! rel="canonical")|img|iframe) '  # `site_url` adds a canonical link to each page
    external = re.compile(loading + r'[^>]*(?:src|href)="(?:https?:)?//[^"]*|class="mermaid"')
    report([f"{url}: {found}" for url, page in pages().items() for found in external.findall(page)])
