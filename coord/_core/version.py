"""The version of coord."""

__version__ = "1.9.2"
