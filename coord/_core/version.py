"""The version of coord."""

__version__ = "1.2.0"
