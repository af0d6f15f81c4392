"""Simulation scenarios, one module per recipe."""
