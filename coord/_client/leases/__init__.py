"""The thread that renews a client's leases, and the public classes for leases.

Start with `thread`. It only does I/O: `coord._backend.keeper` decides what to send, and `coord._backend.renewal` when a
lease is renewed.

::

    thread    drives the keeper, and revokes the leases when the client is closed or the process exits
    sender    sends the keeper's requests from worker threads

    api       `client.lease`: etcd's own lease calls
    session   the result of `client.session`: a lease that is renewed automatically
"""
