"""Leases: the public API, their renewal, and the upkeep of the keys attached to them."""
