"""The backend contract for the blocking and asyncio clients, against every server."""

from collections.abc import Iterator

import pytest

from tests.conftest import make_server
from tests.support.backend_benches import KINDS, make_bench, no_threads_left
from tests.support.backend_contract import SCENARIOS
from tests.support.servers import ServerProcess


@pytest.fixture(scope="session")
def backends_server(server_kind: str) -> Iterator[ServerProcess]:
    """A server that the contract tests may compact. Each scenario uses its own namespace."""
    with make_server(server_kind) as server:
        yield server.start()


@pytest.mark.parametrize("name", SCENARIOS)
@pytest.mark.parametrize("backend", KINDS)
@pytest.mark.no_process_keys("the scenarios count revisions")
def test_contract(name: str, backend: str, backends_server: ServerProcess, prefix: bytes) -> None:
    """Each scenario in tests/support/backend_contract.py asserts one promise that recipes rely on. The bench runs it on
    a real client's backend, and no thread may be left afterwards.
    """
    bench = make_bench(backend, backends_server.target, namespace=prefix)
    with no_threads_left():
        bench.run(SCENARIOS[name](bench))
