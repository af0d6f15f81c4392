"""Delivers the store's changes to watchers, without doing any I/O. `coord.server.api.watch` connects it to clients.

Start with `hub.py`, which explains the states of a watcher.

::

    hub        owns all watchers, and publishes each commit to those that are up to date
    stream     one client's watchers, and its bounded queue of responses
    index      finds the watchers on a key
    events     encodes a revision's events once for all watchers
    catch_up   reads the events that a lagging watcher has missed from the store
"""
