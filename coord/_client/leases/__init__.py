"""Leases: the public API, renewal, and maintenance of attached keys."""
