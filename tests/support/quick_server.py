"""Runs ``python -m coord.server`` with a cheaper start.

It runs as a script, so that PYTHONPATH can name an earlier release. The tests of the deployment files and the guides
start the server as users do, and so do the benchmarks.
"""

import gc
import importlib
import runpy
import sys

if __name__ == "__main__":
    # structlog imports rich if it can, for a format that the server never uses.
    sys.modules["rich"] = None

    # Imports leave little garbage, and the server would freeze their objects anyway.
    gc.disable()
    importlib.import_module("coord.server.run.process")
    gc.freeze()
    gc.enable()

    runpy.run_module("coord.server", run_name="__main__", alter_sys=True)
