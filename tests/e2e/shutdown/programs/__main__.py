"""Runs a program that is a function: ``python -m tests.e2e.shutdown.programs MODULE FUNCTION``."""

import importlib
import inspect
import sys

from tests.e2e.shutdown.programs.parts import run

module, name = sys.argv[1:]
function = getattr(importlib.import_module(module), name)
if inspect.iscoroutinefunction(function):
    run(function())
else:
    function()
