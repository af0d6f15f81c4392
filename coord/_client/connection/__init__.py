"""Calls to a cluster: endpoint selection, authentication and retries.

Start with `connection`, whose `unary` is the path of every call.

These send requests::

    connection      connects, logs in, sends and retries; opens streams
    failover        ends an attempt whose member has gone silent or has lost its leader
    probe           one request in the background, so that an idle client notices a recovery

These keep the state of one connection and make its decisions::

    state           `Core`, which a connection consults before each attempt and reports to afterwards
    retry           whether and when to try a call again
    endpoints       which member the next attempt goes to
    login           the user's token, and when to replace it

These are shared by all connections of a client::

    cluster_reset   `ResetDetector`, which notices a cluster that was replaced or restored from a backup
    health          whether the servers are reachable: the source of `client.health`
"""
