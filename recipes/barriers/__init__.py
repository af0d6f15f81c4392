"""Barriers, events and latches."""
