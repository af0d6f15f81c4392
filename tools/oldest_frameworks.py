"""Prints constraints that pin each framework of an integration to the oldest version that pyproject.toml allows."""

import re
import tomllib
from pathlib import Path

NOT_INTEGRATIONS = {"bench", "discovery", "examples", "jwt", "test", "testcontainers", "tls"}

if __name__ == "__main__":
    project = tomllib.loads((Path(__file__).parents[1] / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    for extra, requirements in project["optional-dependencies"].items():
        if extra not in NOT_INTEGRATIONS:
            print(*(re.sub(r">=([\d.]+).*", r"==\1", each) for each in requirements), sep="\n")
