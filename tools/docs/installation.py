"""A Markdown extension that lets the site install coord by its name, once pyproject.toml has the project's URLs.

The pages in the repository install it from a clone, which works whether or not an index has the package.
"""

import re
import tomllib
from pathlib import Path

from markdown import Extension, Markdown
from markdown.preprocessors import Preprocessor

PYPROJECT = Path(__file__).parents[2] / "pyproject.toml"
FROM_A_CLONE = re.compile(r'"\.(\[[\w,]+\])"  # in a clone of the repository')  # see setup.py for the README
BEFORE_CODE_BLOCKS = 28  # pymdownx.superfences takes them out of the page with priority 25


class InstallByName(Preprocessor):
    """Puts the name of the distribution into the commands that install a clone."""

    def run(self, lines: list[str]) -> list[str]:
        project = tomllib.loads(PYPROJECT.read_text(encoding="utf-8"))["project"]
        if not project.get("urls"):
            return lines
        return [FROM_A_CLONE.sub(rf'"{project["name"]}\1"', line) for line in lines]


class Installation(Extension):
    """The extension that mkdocs.yml names."""

    def extendMarkdown(self, md: Markdown) -> None:  # noqa: N802
        md.preprocessors.register(InstallByName(md), "install_by_name", BEFORE_CODE_BLOCKS)
