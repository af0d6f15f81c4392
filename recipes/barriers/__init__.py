"""Barrier, double barrier, event and count-down latch."""
