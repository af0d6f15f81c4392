"""The version of coord."""

__version__ = "1.6.0"
