"""The version of coord."""

__version__ = "1.0.0"
