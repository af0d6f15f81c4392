"""The version of coord."""

__version__ = "1.1.0"
