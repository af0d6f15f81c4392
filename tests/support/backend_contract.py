"""The backend contract, as scenarios that run on the blocking, asyncio and simulated backends.

A test module creates a bench for its backend (see `Bench`) and runs each scenario with it::

    @pytest.mark.parametrize("name", SCENARIOS)
    def test_contract(name, bench):
        bench.run(SCENARIOS[name](bench))

Scenarios await only backends, jobs and the bench, so they need no event loop on backends that never suspend.
"""

from tests.support import backend_scenarios_ownership as backend_scenarios_ownership
from tests.support.backend_scenarios import SCENARIOS, Bench, Job, Scenario

assert backend_scenarios_ownership.SCENARIOS is SCENARIOS  # importing it registers its scenarios

__all__ = ["SCENARIOS", "Bench", "Job", "Scenario"]
