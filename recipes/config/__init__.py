"""Typed, live configuration."""
