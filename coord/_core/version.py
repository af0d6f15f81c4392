"""The version of coord."""

__version__ = "3.0.0"
