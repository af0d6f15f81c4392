"""Calls to a cluster: endpoint selection, dialing, authentication and retries."""
