"""Writes the generated modules. With ``--check`` it only lists the outdated ones, and fails if there are any."""

import subprocess
import sys
import tempfile
from pathlib import Path

from tools.generate import blocking, exports, functions
from tools.generate.source import ROOT, drafts, path_of


def tidied(texts: dict[Path, str]) -> dict[Path, str]:
    """Return the texts with their imports sorted and pruned, their syntax modernized, and formatted."""
    ruff = [sys.executable, "-m", "ruff"]
    rules = ["--select", "I,F401,F811,UP,RUF022", "--config", "lint.isort.split-on-trailing-comma=false"]

    # The files are inside the repository, so that ruff finds its configuration.
    with tempfile.TemporaryDirectory(dir=ROOT) as scratch:
        files = {path: Path(scratch) / f"{number}.py" for number, path in enumerate(texts)}
        for path, file in files.items():
            file.write_text(texts[path], encoding="utf-8")

        subprocess.run([*ruff, "check", "--quiet", "--fix-only", "--no-cache", *rules, *files.values()], check=False)
        subprocess.run([*ruff, "format", "--quiet", "--no-cache", *files.values()], check=True)
        return {path: file.read_text(encoding="utf-8") for path, file in files.items()}


def main() -> int:
    """Update outdated modules, delete obsolete ones and return the exit status."""
    # The order matters: each generator reads the drafts of the earlier ones.
    for generator in (blocking, functions, exports):
        drafts.update(dict(generator.modules()))
    wanted = tidied({path_of(name): text for name, text in drafts.items()})

    existing = {path for package in blocking.PACKAGES for path in path_of(package).parent.glob("_blocking/**/*.py")}
    obsolete = existing - wanted.keys()
    stale = set()
    for path, text in wanted.items():
        if not path.exists() or path.read_text(encoding="utf-8") != text:
            stale.add(path)

    for path in sorted(obsolete | stale):
        print(path.relative_to(ROOT))
    if "--check" in sys.argv:
        return 1 if obsolete or stale else 0

    for path in obsolete:
        path.unlink()
    for path in stale:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(wanted[path], encoding="utf-8", newline="\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
