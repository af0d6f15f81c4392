"""``python -m tests.simulation.recipes``."""

import sys

from tests.simulation.recipes.simulator.runner import main

sys.exit(main())
