"""In-memory copies of key ranges, kept current by a watch.

Start with `mirror.py`, which has the algorithm.

::

    mirror       reads a range at one revision and watches it from the next
    snapshot     a mirror of parsed values, with immutable snapshots that are cheap to take and to compare
    members      a mirror of party members or service instances: their order, and who joined or left
    view         the base class of the public objects, which drive a mirror in the background while they are open
    state_file   saves a view's last known state, so that it can start while the server is unreachable
    frozen       read-only containers for the values that all readers share
"""
