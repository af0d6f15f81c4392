"""The version of coord."""

__version__ = "1.10.0"
