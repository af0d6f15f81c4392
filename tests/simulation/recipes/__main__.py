"""``python -m tests.simulator``."""

import sys

from tests.simulator.runner import main

sys.exit(main())
