"""Recipe selection and the summary table."""

from collections import defaultdict

import pytest

from tests.e2e.matrix.scenario import SITUATIONS
from tests.e2e.matrix.scenarios import SCENARIOS
from tests.support.both_apis import APIS


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "situation" not in metafunc.fixturenames:
        return

    chosen = str(metafunc.config.getoption("--recipes"))
    recipes = chosen.replace(",", " ").split() or list(SCENARIOS)
    unknown = set(recipes) - SCENARIOS.keys()
    if unknown:
        raise pytest.UsageError(f"--recipes: unknown {sorted(unknown)}, known are {', '.join(SCENARIOS)}")

    metafunc.parametrize("recipe", recipes)
    metafunc.parametrize("api_name", APIS)
    metafunc.parametrize("situation", SITUATIONS, ids=[name.replace(" ", "-") for name in SITUATIONS])


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print the results for each recipe, API and server by situation."""
    rows: dict[tuple[str, ...], dict[str, str]] = defaultdict(dict)
    for outcome, word in (("passed", "ok"), ("skipped", "skipped"), ("failed", "FAILED"), ("error", "ERROR")):
        for report in terminalreporter.stats.get(outcome, []):
            reported = dict(getattr(report, "user_properties", ()))
            if "situation" in reported:
                rows[reported["recipe"], reported["api"], reported["server"]][reported["situation"]] = word
    if not rows:
        return

    terminalreporter.section("matrix")
    terminalreporter.line("".join(f"{head:<18}" for head in ("recipe", "api", "server", *SITUATIONS)))
    for row in sorted(rows):
        cells = (rows[row].get(situation, "-") for situation in SITUATIONS)
        terminalreporter.line("".join(f"{cell:<18}" for cell in (*row, *cells)))
