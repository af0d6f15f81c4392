"""The version of coord."""

__version__ = "1.11.3"
