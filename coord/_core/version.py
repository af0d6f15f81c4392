"""The version of coord."""

__version__ = "1.7.0"
