"""Conformance suite fixtures, and the summary of what was compared on which server."""

from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import coord
from tests.conformance.differences import BY_CASE, CRASH, DIFFERENCES
from tests.conformance.wire import Wire
from tests.conftest import make_server
from tests.support.etcdctl import etcdctl as find_etcdctl
from tests.support.servers import CLUSTER, ServerProcess

# A restart takes an election timeout, and the shortest lease is 1.5 election timeouts, rounded up to a second.
QUICK = ("--heartbeat-interval=20", "--election-timeout=200")

WIRE_FIXTURES = {"wire", "compacting", "quick", "fresh", "run"}


@pytest.fixture(autouse=True)
def _remember_server(request: pytest.FixtureRequest, record_property: Callable[[str, object], None]) -> None:
    """Record the test's server in its report, for the summary."""
    if "server_kind" in request.fixturenames:
        record_property("server", request.getfixturevalue("server_kind"))
        record_property("wire", bool(WIRE_FIXTURES.intersection(request.fixturenames)))


@pytest.fixture
def client(server: ServerProcess, prefix: bytes) -> Iterator[coord.Client]:
    """A client of the shared server, in a namespace of this test's own."""
    with coord.connect(server.endpoint, namespace=prefix) as client:
        yield client


@pytest.fixture(scope="session")
def newest_rules(server_kind: str) -> None:
    """For rules that older etcd releases lack, mainly permission checks."""
    if server_kind not in ("bundled", "etcd37"):
        pytest.skip("older releases of etcd check less")


@pytest.fixture
def other(server: ServerProcess, prefix: bytes) -> Iterator[coord.Client]:
    """A second client in the same namespace as `client`, which stands for another process."""
    with coord.connect(server.endpoint, namespace=prefix) as client:
        yield client


@pytest.fixture
def etcdctl(server: ServerProcess) -> Callable[..., list[str]]:
    """The etcdctl command line."""
    path = find_etcdctl()
    return lambda *words: [path, f"--endpoints={server.endpoint}", *words]


def _wire_to_new_server(kind: str, *flags: str) -> Iterator[Wire]:
    with make_server(kind, flags=flags) as server:
        wire = Wire(server.start())
        yield wire
        wire.close()


@pytest.fixture(scope="session")
def shared_wire(server_kind: str) -> Iterator[Wire]:
    """A connection to a server that no client uses, since their process keys would change its revision."""
    yield from _wire_to_new_server(server_kind)


@pytest.fixture
def wire(shared_wire: Wire) -> Iterator[Wire]:
    """A connection to a shared server. Streams opened by the test are closed when it ends."""
    yield shared_wire
    shared_wire.close_streams()

    # An expiry would change the Raft index, and possibly the revision, during a later test.
    for lease_id in shared_wire.leases():
        shared_wire.revoke(lease_id)


@pytest.fixture(scope="session")
def compacted_wire(server_kind: str) -> Iterator[Wire]:
    """A connection to the server that tests may compact."""
    yield from _wire_to_new_server(server_kind)


@pytest.fixture
def compacting(compacted_wire: Wire) -> Iterator[Wire]:
    """A connection to a shared server that tests may compact. Use unique keys and do not cache revisions."""
    yield compacted_wire
    compacted_wire.close_streams()


@pytest.fixture(scope="session")
def quick_wire(server_kind: str) -> Iterator[Wire]:
    yield from _wire_to_new_server(server_kind, *QUICK)


@pytest.fixture
def quick(quick_wire: Wire) -> Iterator[Wire]:
    """A connection to a shared server that grants one-second leases. Its revision advances when they expire."""
    yield quick_wire
    quick_wire.close_streams()


@pytest.fixture
def fresh(fresh_server: Callable[..., ServerProcess]) -> Iterator[Callable[..., Wire]]:
    """Starts a dedicated server with fast elections and returns a connection to it."""
    wires: list[Wire] = []

    def start(*flags: str, **options: object) -> Wire:
        wires.append(Wire(fresh_server(*QUICK, *flags, **options)))
        return wires[-1]

    yield start
    for wire in wires:
        wire.close()


@pytest.fixture
def lease(wire: Wire) -> Callable[..., int]:
    """Grants a lease on the shared server, and returns its ID."""

    def grant(ttl: int = 600, lease_id: int = 0) -> int:
        return wire.grant(ttl, lease_id).ID

    return grant


@pytest.fixture
def expected(server_kind: str) -> Callable[[str], Any]:
    """This server's expected result for a case in the table of differences."""

    def look_up(case: str) -> Any:
        return BY_CASE[case].answer(server_kind)

    return look_up


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect tests that would crash a server."""
    kept: list[pytest.Item] = []
    left_out: list[pytest.Item] = []

    for item in items:
        marker = item.get_closest_marker("unsafe")
        callspec = getattr(item, "callspec", None)
        kind = callspec.params.get("server_kind") if callspec else None
        crashes = marker is not None and BY_CASE[marker.args[0]].answer(str(kind)) is CRASH
        (left_out if crashes else kept).append(item)

    if left_out:
        items[:] = kept
        config.hook.pytest_deselected(items=left_out)


def brief(answer: object) -> str:
    """Format a result from the table of differences to fit on one line."""
    if answer is CRASH:
        return "not asked"
    return f"{len(answer)} listed" if isinstance(answer, frozenset) else str(answer)


def case_of(nodeid: str, server: str) -> str:
    """Return the name of a case without its server parameter."""
    name, _, parameters = nodeid.partition("[")
    kept = parameters.rstrip("]").split("-")
    if server in kept:
        kept.remove(server)
    return "-".join([name, *kept])


class Tally:
    """Collects from pytest's reports which tests ran against which server."""

    def __init__(self, stats: dict[str, list[Any]]) -> None:
        self.counts: dict[str, Counter[str]] = {}
        self.cases: set[str] = set()
        self.wire_cases: set[str] = set()
        for outcome in ("passed", "failed", "error", "skipped"):
            for report in stats.get(outcome, ()):
                if report.nodeid.startswith("tests/conformance/") and (report.when == "call" or outcome != "passed"):
                    self._add(report, outcome)

    def _add(self, report: Any, outcome: str) -> None:
        properties = dict(getattr(report, "user_properties", ()))  # the report of a collection error has none
        server = str(properties.get("server", "-"))
        if server == CLUSTER:
            return  # counted by tests/support/cluster_runs.py
        self.counts.setdefault(server, Counter())[outcome] += 1
        case = case_of(report.nodeid, server)
        self.cases.add(case)
        if properties.get("wire"):
            self.wire_cases.add(case)


def pytest_terminal_summary(terminalreporter: Any) -> None:
    """Print the per-server counts and, with -v, the table of differences."""
    tally = Tally(terminalreporter.stats)
    if not tally.counts:
        return
    write_line = terminalreporter.write_line

    terminalreporter.section("conformance")
    write_line(f"{len(tally.cases)} distinct cases, {len(tally.wire_cases)} of them directly on the wire")
    for server, outcomes in sorted(tally.counts.items()):
        shown = ", ".join(f"{count} {outcome}" for outcome, count in sorted(outcomes.items()))
        write_line(f"  {server:8} {shown}")

    if terminalreporter.config.option.verbose <= 0:
        return

    write_line(f"{len(DIFFERENCES)} intended differences (bundled follows the newest etcd):")
    for difference in DIFFERENCES:
        answers = {"bundled": difference.bundled, **difference.others}
        shown = ", ".join(f"{kind} {brief(answer)}" for kind, answer in answers.items())
        write_line(f"  {difference.case}: {shown} ({difference.why})")
