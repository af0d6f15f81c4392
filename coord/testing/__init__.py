"""Servers and pytest fixtures for testing applications that use coord.

Start with the fixtures in `coord.testing.plugin`. They provide the server of `coord.testing.server`, which simulates
network failures through `coord.testing.proxy`, or the real etcd of `coord.testing.containers`.
`coord.testing._configurations` moves the configurations that are already open to that server.
"""
