"""Lease renewal, and the maintenance and cleanup of the keys that are attached to leases."""
