"""A Markdown extension that shows open ``<details>`` sections as tabs.

GitHub has no tabs, and would show the lines of pymdownx's syntax as text.
"""

import re

from markdown import Extension, Markdown
from markdown.preprocessors import Preprocessor

from tools.docs.installation import BEFORE_CODE_BLOCKS

SECTION = re.compile(r"^<details open><summary>([^\n]+)</summary>$(.*?)^</details>$", re.S | re.M)


class SectionsToTabs(Preprocessor):
    """Rewrites each section in the syntax of pymdownx.blocks.tab."""

    def run(self, lines: list[str]) -> list[str]:
        return SECTION.sub(r"/// tab | \1\2///", "\n".join(lines)).split("\n")


class Tabs(Extension):
    """The extension that mkdocs.yml names."""

    def extendMarkdown(self, md: Markdown) -> None:  # noqa: N802
        md.preprocessors.register(SectionsToTabs(md), "sections_to_tabs", BEFORE_CODE_BLOCKS)
