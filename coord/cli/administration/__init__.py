"""The commands that run and maintain servers.

The modules::

    server           coord server, gateway and grpc-proxy
    local            coord local
    members          coord member and coord move-leader
    auth             coord auth, user and role
    maintenance      coord alarm, compact and defrag
    snapshot         coord snapshot
    finish           coord snapshot finish, with restored_counters for its counters
    local_data       restores and retires the local server
    record_history   coord record-history
    recover          coord recover
    discovery        coord discovery
    v2               coord v2
"""
