"""Entry point of ``python -m tests.simulation.raft``."""

import sys

from tests.simulation.raft.runner import main

sys.exit(main())
