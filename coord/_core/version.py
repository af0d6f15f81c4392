"""The version of coord."""

__version__ = "1.5.0"
