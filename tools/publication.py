"""Refuses a release that is not ready to be published. ``nox -s publication -- TAG`` runs both of its checks.

::

    python -m tools.publication settings TAG    the tag, the project's URLs and the security contact
    python -m tools.publication builds          the description in dist/, and the site in build/site
"""

import html
import re
import runpy
import sys
import tomllib
import zipfile
from pathlib import Path
from typing import Any
from urllib.parse import urldefrag

URL = r"https?://[^\s<>]+"
EMAIL = r"[^\s<>@]+@[^\s<>@]+"
CONTACT = re.compile(rf"^Contact: <?({URL}|{EMAIL})>?\s*$", re.M)
LINK = re.compile(r"\]\(([^)\s]+)\)")

UNPUBLISHED = re.compile(
    r"coord (is|has) [^.]{0,20}(unpublished|not (yet )?(been )?published|not (yet )?on PyPI)"
    r'|pip install "\.\['
    r"|the command installs the current directory"
)


def read_project(root: Path) -> dict[str, Any]:
    """Return the table ``[project]`` of pyproject.toml."""
    project: dict[str, Any] = tomllib.loads((root / "pyproject.toml").read_text("utf-8"))["project"]
    return project


def check_settings(root: Path, tag: str) -> list[str]:
    """Return the problems with what the owner has to supply."""
    problems = []

    version = runpy.run_path(str(root / "coord/_core/version.py"))["__version__"]
    if tag != f"v{version}":
        problems.append(f"The tag is {tag}, but it must be v{version}, the version in coord/_core/version.py.")

    urls = read_project(root).get("urls", {})
    for name in ("Source", "Documentation"):
        if not re.fullmatch(URL, urls.get(name, "")):
            problems.append(f"pyproject.toml needs a URL as `{name}` under [project.urls].")
    if urls.get("Source", "").endswith(".git"):
        problems.append("`Source` in pyproject.toml must be the repository's web page, without `.git`.")

    if not CONTACT.search((root / "SECURITY.md").read_text("utf-8")):
        problems.append("SECURITY.md needs a line with `Contact: `, followed only by an email address or a URL.")

    return problems


def check_builds(root: Path) -> list[str]:
    """Return the problems with what readers will see on the index and on the site."""
    site = root / "build/site"
    description = read_description(root)
    problems = []

    texts = {"The package's description": description}
    for page in sorted(site.rglob("*.html")):
        without_tags = re.sub(r"<[^>]*>", "", page.read_text("utf-8"))
        texts[str(page.relative_to(root))] = html.unescape(without_tags)

    for name, text in texts.items():
        if found := UNPUBLISHED.search(" ".join(text.split())):
            problems.append(f"{name} still treats coord as unpublished: {found[0]}")

    site_url = read_project(root)["urls"]["Documentation"].rstrip("/") + "/"
    for link in LINK.findall(description):
        if not re.fullmatch(URL, link):
            problems.append(f"The package's description has a relative link: {link}")
        elif link.startswith(site_url) and not is_on_site(site, link.removeprefix(site_url)):
            problems.append(f"The package's description links to something that the site lacks: {link}")

    return problems


def read_description(root: Path) -> str:
    """Return the metadata of the wheel in dist/, most of which is its description."""
    [wheel] = root.glob("dist/*.whl")
    with zipfile.ZipFile(wheel) as archive:
        [name] = [name for name in archive.namelist() if name.endswith(".dist-info/METADATA")]
        return archive.read(name).decode()


def is_on_site(site: Path, link: str) -> bool:
    """Return whether the built site has the target of a link, such as ``guides/lock/#timeouts``."""
    path, anchor = urldefrag(link)
    file = site / path
    if file.is_dir():
        file = file / "index.html"

    if not file.exists():
        return False
    return not anchor or f'id="{anchor}"' in file.read_text("utf-8")


def main() -> None:
    """Run the check that the command line names, and exit with its problems."""
    match sys.argv[1:]:
        case ["settings", tag]:
            problems = check_settings(Path.cwd(), tag)
        case ["builds"]:
            problems = check_builds(Path.cwd())
        case _:
            sys.exit(__doc__)

    if problems:
        lines = "\n".join(f"* {problem}" for problem in problems)
        sys.exit(f"This release cannot be published:\n{lines}\nSee PUBLISHING.md.")


if __name__ == "__main__":
    main()
