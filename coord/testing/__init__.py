"""Servers and pytest fixtures for testing applications that use coord."""
