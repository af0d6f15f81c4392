"""The bundled server, compatible with etcd 3.7. Runs as a single member or as a Raft cluster.

Each layer imports only from the layers below it.

::

    run            ways to run a server: as a process, embedded, local, as a local cluster
    server         starts and stops everything
    proxy          the gateway, the gRPC proxy and the v2 proxy
    api            the services, the v2 API, and the health and metrics endpoints
    boot           opens a data directory and assembles a member
    local_member   that member: its components and their background work
    snapshot       snapshots for other members, and backup files
    member         the replica and its components: proposals, reads, log writer, flusher, expiry
    peers          connections to other members, and discovery
    transport      gRPC over HTTP/2, JSON over HTTP/1.1, TLS, and the handler table
    state          the replicated state machine: transactions, leases, users, members, alarms
    watch          watchers of the store
    mvcc           all keys at every revision
    storage        the write-ahead log and the database
    raft           consensus
    config         flags, environment variables and the configuration file
    runtime        scheduler, timers, worker threads, logs and metrics
"""
