"""The Python programs in the documentation, and how tests run them."""

import os
import re
import subprocess
import textwrap
from collections.abc import Sequence
from pathlib import Path

ROOT = Path(__file__).parents[2]
BLOCK = re.compile(r"^( *)```python(?: [^\n]*)?\n(.*?)^\1```", re.S | re.M)
_BLOCK_OR_FRAGMENT = re.compile(r"^( *)```py(?:thon)?(?: [^\n]*)?\n(.*?)^\1```", re.S | re.M)
_WARNINGS_BY_WORD = {"lost": " was lost: ", "dead": " is dead "}


def programs_in(markdown: str) -> list[str]:
    """Return the ``python`` blocks, including the indented ones in lists. Blocks fenced as ``py`` are not run."""
    return [textwrap.dedent(block) for _, block in BLOCK.findall(markdown)]


def example(page: str, containing: str) -> str:
    """Return the only ``python`` or ``py`` block with this text, from a page such as ``manual/locks.md``."""
    markdown = (ROOT / "docs" / page).read_text(encoding="utf-8")
    blocks = [block for _, block in _BLOCK_OR_FRAGMENT.findall(markdown) if containing in block]
    assert len(blocks) == 1, f"{page} has {len(blocks)} examples with {containing!r}"
    return textwrap.dedent(blocks[0])


DOCUMENTS = {
    path: programs
    for path in [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
    if (programs := programs_in(path.read_text(encoding="utf-8")))
}

# Each program runs in its own process, forked from one that has already imported coord, which is the slow part.
RUNNER = """
import gc, os, sys
import coord.aio, coord.server.run.embedded
coord.lock, coord.aio.lock  # the clients are imported on first use
gc.freeze()  # otherwise each child copies the memory that its collections scan
for name in sys.argv[1:]:
    if not os.fork():
        break
    if os.wait()[1]:
        sys.exit(f"failed: {name}")
else:
    sys.exit()
with open(name) as file:
    program = compile(file.read(), name, "exec")
exec(program, {"__name__": "__main__"})
"""


def check_programs(path: Path, python: Sequence[str], folder: Path) -> None:
    """Run the programs of a document in `folder`, and compare their output with their ``# ->`` comments."""
    names = []
    for number, program in enumerate(DOCUMENTS[path]):
        name = f"program{number}.py"
        (folder / name).write_text(program, encoding="utf-8")
        names.append(name)

    # A program that specifies no server gets a private one.
    environment = {**os.environ, "COORD_ENDPOINTS": "memory://"}
    completed = subprocess.run(
        [*python, "-c", RUNNER, *names],
        input="\n",  # the first one waits for Enter
        capture_output=True,
        text=True,
        timeout=200,
        check=False,
        cwd=folder,
        env=environment,
    )
    assert completed.returncode == 0, completed.stderr

    # The only warnings allowed are about losses and dead jobs, in a document whose programs mention them.
    source = "".join(DOCUMENTS[path]).lower()
    allowed = [warning for word, warning in _WARNINGS_BY_WORD.items() if word in source]
    unexpected = [line for line in completed.stderr.splitlines() if not any(warning in line for warning in allowed)]
    assert unexpected == []

    for program in DOCUMENTS[path]:
        for documented_output in re.findall(r"# -> (.+)$", program, re.M):
            assert documented_output in completed.stdout
