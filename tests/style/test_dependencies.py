"""docs/reference/dependencies.md justifies every dependency and lists no unused ones.

`declared()` has the names in pyproject.toml, and `explained()` the rows of that page. `report` fails the test if its
list is not empty.
"""

import re
import tomllib

from tests.style.sources import ROOT, report

NAME = re.compile(r"^[A-Za-z0-9._-]+")


def declared() -> set[str]:
    """Return the names of all dependencies in pyproject.toml, including optional ones and groups."""
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())
    project = settings["project"]
    wanted = list(project["dependencies"])
    for group in (*project["optional-dependencies"].values(), *settings["dependency-groups"].values()):
        wanted += [requirement for requirement in group if isinstance(requirement, str)]
    return {match[0].lower() for requirement in wanted if (match := NAME.match(requirement))}


def explained() -> dict[str, str]:
    """Return the name and reason from each table row."""
    rows = re.findall(r"^\| `([^`]+)` \|(.*)\|$", (ROOT / "docs/reference/dependencies.md").read_text(), re.MULTILINE)
    return {name.lower(): rest for name, rest in rows}


def test_each_dependency_has_a_reason():
    rows = explained()
    report([f"docs/reference/dependencies.md does not explain {name}" for name in sorted(declared() - set(rows))])

    too_short = [name for name, reason in rows.items() if len(reason) < 30]
    report([f"docs/reference/dependencies.md says too little about {name}" for name in too_short])


def test_no_reason_without_dependency():
    report([f"pyproject.toml does not name {name}" for name in sorted(set(explained()) - declared())])


def test_floors_are_those_of_the_project():
    """The page gives the lowest version of each required dependency in the cell after its name. It must equal the `>=`
    bound in pyproject.toml.
    """
    required = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]

    # A requirement with a Python version only raises the floor for newer Pythons. One for Intel Macs only adds a cap.
    special = re.compile("python_version|platform_machine ==")
    wanted = [requirement for requirement in required if not special.search(requirement)]

    # "name>=1.2" becomes {"name": "1.2"}.
    floors = {
        match[1].lower(): match[2] for requirement in wanted if (match := re.match(r"([\w-]+)>=([\d.]+)", requirement))
    }
    assert len(floors) == len(wanted), "a dependency without a floor"

    stated = {name: explained()[name].split("|")[0].strip() for name in floors}
    assert stated == floors


def test_every_dependency_is_pinned_for_development():
    """Each line of constraints.txt pins an exact version, and every declared dependency has a line."""
    lines = [line for line in (ROOT / "constraints.txt").read_text().splitlines() if not line.startswith("#")]
    report([line for line in lines if not re.fullmatch(r"[\w.-]+==[\w.]+( ; .+)?", line)])

    pinned = {line.partition("==")[0] for line in lines}
    report([f"{name} is not pinned; run `nox -s constraints`" for name in sorted(declared() - pinned)])
