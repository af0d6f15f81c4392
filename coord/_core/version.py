"""The version of coord."""

__version__ = "1.3.0"
