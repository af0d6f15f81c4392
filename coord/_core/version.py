"""The version of coord."""

__version__ = "1.8.0"
