"""The version of coord."""

__version__ = "0.1.0"
