"""The version of coord."""

__version__ = "1.4.0"
