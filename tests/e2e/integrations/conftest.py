"""A server for each test, and the summary table of integrations.

Nearly every module tests one integration with real processes and a real server, in four situations. Its
functions are named after them: `test_works`, `test_holder_killed`, `test_server_restarted`, `test_clean_shutdown`.
Their docstrings say what they assert. ``NOT_APPLICABLE = {"holder_killed": "why"}`` lists situations that do not apply.
The module's other tests are not in the table.
"""

import importlib
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import pytest

import coord
from tests.conftest import make_server
from tests.e2e.integrations.postgres import database, postgres  # noqa: F401 - fixtures
from tests.support.servers import ServerProcess

SITUATIONS = {
    "works": "it does what its page promises",
    "holder_killed": "after kill -9 of the process that holds, leads or serves, another one takes over",
    "server_restarted": "it goes on after coord's server was killed and started again",
    "clean_shutdown": "after SIGTERM the process ends by itself, and leaves no lease, lock or registration behind",
}


@pytest.fixture
def server() -> Iterator[ServerProcess]:
    """A private server, which the test may kill and restart."""
    with make_server("bundled") as process:
        yield process.start()


@pytest.fixture
def endpoint(server: ServerProcess) -> str:
    return server.endpoint


@pytest.fixture
def client(endpoint: str) -> Iterator[coord.Client]:
    with coord.connect(endpoint, timeout=20) as client:
        yield client


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if Path(__file__).parent in item.path.parents:
            item.add_marker(pytest.mark.timeout(120))
            item.user_properties.append(("integration", item.path.stem.removeprefix("test_")))


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print a table of integrations by situation, followed by what each cell asserts."""
    rows: dict[str, dict[str, str]] = defaultdict(dict)
    for outcome, word in (("passed", "ok"), ("skipped", "skipped"), ("failed", "FAILED"), ("error", "ERROR")):
        for report in terminalreporter.stats.get(outcome, []):
            name = dict(getattr(report, "user_properties", ())).get("integration")
            if name is not None:
                rows[str(name)][report.nodeid.partition("::test_")[2]] = word

    if not rows:
        return

    terminalreporter.section("integrations")
    terminalreporter.line("".join(f"{head:<18}" for head in ("", *SITUATIONS)))

    reasons = []
    for name in sorted(rows):
        module = importlib.import_module(f"tests.e2e.integrations.test_{name}")
        for situation, reason in getattr(module, "NOT_APPLICABLE", {}).items():
            rows[name][situation] = "n/a"
            reasons.append(f"{name}, {situation}: not applicable, {reason}")
        for situation in SITUATIONS.keys() & rows[name].keys() - getattr(module, "NOT_APPLICABLE", {}).keys():
            asserted = " ".join((getattr(module, f"test_{situation}").__doc__ or SITUATIONS[situation]).split())
            reasons.append(f"{name}, {situation}: {asserted}")
        terminalreporter.line("".join(f"{cell:<18}" for cell in (name, *(rows[name].get(s, "-") for s in SITUATIONS))))

    terminalreporter.line("")
    for line in sorted(reasons):
        terminalreporter.line(line)
