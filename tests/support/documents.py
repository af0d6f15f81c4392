"""The Python programs in the documentation, and how tests run them."""

from __future__ import annotations

import os
import re
import subprocess
import textwrap
from collections.abc import Sequence
from pathlib import Path

ROOT = Path(__file__).parents[2]
BLOCK = re.compile(r"^( *)```python(?: [^\n]*)?\n(.*?)^\1```", re.S | re.M)


def programs_in(markdown: str) -> list[str]:
    """Return the ``python`` blocks, including those in tabs and admonitions. Blocks fenced as ``py`` are not run."""
    return [textwrap.dedent(block) for _, block in BLOCK.findall(markdown)]


DOCUMENTS = {
    path: programs
    for path in [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
    if (programs := programs_in(path.read_text(encoding="utf-8")))
}

# Each program runs in its own process, forked from one that has already imported coord, which is the slow part.
RUNNER = """
import os, sys
import coord.aio, coord.server.run.embedded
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
        names.append(f"program{number}.py")
        (folder / names[-1]).write_text(program, encoding="utf-8")
    # A program that specifies no server gets a private one.
    environment = {**os.environ, "COORD_ENDPOINTS": "memory://"}
    done = subprocess.run(
        [*python, "-c", RUNNER, *names],
        input="\n",  # the first one waits for Enter
        capture_output=True,
        text=True,
        timeout=200,
        check=False,
        cwd=folder,
        env=environment,
    )
    assert done.returncode == 0, done.stderr
    source = "".join(DOCUMENTS[path]).lower()
    expected = [message for word, message in {"lost": " was lost: ", "dead": " is dead "}.items() if word in source]
    assert [line for line in done.stderr.splitlines() if not any(each in line for each in expected)] == []
    for program in DOCUMENTS[path]:
        for said in re.findall(r"# -> (.+)$", program, re.M):
            assert said in done.stdout
