"""Generates the blocking classes and the public functions: ``python -m tools.generate``."""
