"""What every backend must do, as scenarios that run over any of them: blocking, asyncio, simulated.

A test module makes a bench for its backend (see `Bench`) and runs each scenario with it::

    @pytest.mark.parametrize("name", SCENARIOS)
    def test_contract(name, bench):
        bench.run(SCENARIOS[name](bench))

Scenarios await nothing but backends, jobs and the bench, so they run without a loop over backends that never suspend.
"""

from __future__ import annotations

from tests.support import backend_scenarios_ownership as backend_scenarios_ownership
from tests.support.backend_scenarios import SCENARIOS, Bench, Job, Scenario

assert backend_scenarios_ownership.SCENARIOS is SCENARIOS  # its scenarios are entered by importing it

__all__ = ["SCENARIOS", "Bench", "Job", "Scenario"]
