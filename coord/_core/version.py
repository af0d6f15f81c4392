"""The version of coord."""

__version__ = "2.0.0"
