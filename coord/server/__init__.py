"""The bundled server, compatible with etcd 3.7: one member alone, or a Raft cluster.

`server.py` starts everything; `embedded.py` does so in a Python process, `local.py` for a user. A request passes these
packages:

::

    transport, http2   gRPC over HTTP/2, JSON over HTTP/1.1, and the table of handlers
    api                the services, and the pages about health and metrics
    v2                 etcd's old API, with a store of its own
    member             one member: replica, log, snapshots and background work
    raft               consensus; the interface to it is `consensus.py`
    machine            the replicated state machine: transactions, leases, members
    mvcc               all keys at every revision, and their watchers
    storage            the write-ahead log and the database on disk
    peers              messages and snapshots between members, and how they find each other
    settings           command line, environment and configuration file

`proxy` has the gateway and the gRPC proxy, which run in front of a cluster.
"""
