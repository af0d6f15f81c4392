"""Writes that are applied exactly once, even if a response is lost."""
