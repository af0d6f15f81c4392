"""Barrier, double barrier, event and countdown latch."""
