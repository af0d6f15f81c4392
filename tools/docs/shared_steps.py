"""Copies the shared paragraphs of the emergency procedures from docs/operations/shared-steps.toml into their pages."""

import re
import tomllib
from pathlib import Path

OPERATIONS = Path(__file__).parents[2] / "docs/operations"

# A paragraph begins with the number of its step, or is indented if it continues one.
SHARED = re.compile(r"(?<=\n\n)(\d+\. | *)(?:.+\n)*.+ <!-- shared: ([\w-]+) -->$", re.M)


def updated_pages() -> dict[Path, str]:
    """Return each page of the operations with the current text of its shared paragraphs."""
    steps = tomllib.loads((OPERATIONS / "shared-steps.toml").read_text(encoding="utf-8"))

    def paragraph(match: re.Match[str]) -> str:
        start, name = match.groups()
        text = steps[name].replace("\n", "\n    " if start else "\n")
        return f"{start}{text} <!-- shared: {name} -->"

    return {page: SHARED.sub(paragraph, page.read_text(encoding="utf-8")) for page in OPERATIONS.glob("*.md")}


if __name__ == "__main__":
    for page, text in updated_pages().items():
        page.write_text(text, encoding="utf-8")
