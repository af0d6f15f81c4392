"""Every recipe, blocking and asyncio, on every server, in every situation."""

from collections.abc import Callable

import pytest

from tests.e2e.matrix.scenarios import SCENARIOS
from tests.support.servers import ServerProcess

pytestmark = pytest.mark.timeout(300)


def test_matrix(
    recipe: str,
    api_name: str,
    situation: str,
    server: ServerProcess,
    prefix: bytes,
    record_property: Callable[[str, object], None],
) -> None:
    """Child processes use the recipe through one API, while the test kills one, restarts the server, or interrupts a
    wait.

    The steps and the assertions are in the recipe's class in `scenarios`, in the method named after the `situation`.
    conftest.py supplies the parameters.
    """
    # For the summary table.
    for what, value in (("recipe", recipe), ("api", api_name), ("server", server.kind), ("situation", situation)):
        record_property(what, value)

    name = f"{recipe}-{prefix.decode().rstrip('/')}"
    SCENARIOS[recipe](api_name, situation, server, name).run()
