"""The version of coord."""

__version__ = "1.12.0"
