"""Entry point of ``python -m tests.raft_simulator``."""

import sys

from tests.raft_simulator.runner import main

sys.exit(main())
