"""A Markdown extension that lets the site install coord by its name, once pyproject.toml has the project's URLs.

The pages in the repository install it from a clone, which works whether or not an index has the package.
"""

import re
import tomllib
from pathlib import Path

from markdown import Extension, Markdown
from markdown.preprocessors import Preprocessor

PYPROJECT = Path(__file__).parents[2] / "pyproject.toml"
FROM_A_CLONE = re.compile(r'(?<=pip install )"\.(\[[\w,]+\])"')  # setup.py does this for the README
ABOUT_THE_CLONE = "Do this in a clone of the repository, because the command installs the current directory."
BEFORE_CODE_BLOCKS = 28  # pymdownx.superfences takes them out of the page with priority 25


class InstallByName(Preprocessor):
    """Puts the name of the distribution into the commands that install a clone, and drops the line about it."""

    def run(self, lines: list[str]) -> list[str]:
        project = tomllib.loads(PYPROJECT.read_text(encoding="utf-8"))["project"]
        if not project.get("urls"):
            return lines

        by_name = rf'"{project["name"]}\1"'
        return [FROM_A_CLONE.sub(by_name, line) for line in lines if line != ABOUT_THE_CLONE]


class Installation(Extension):
    """The extension that mkdocs.yml names."""

    def extendMarkdown(self, md: Markdown) -> None:  # noqa: N802
        md.preprocessors.register(InstallByName(md), "install_by_name", BEFORE_CODE_BLOCKS)
