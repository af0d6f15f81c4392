"""Three proxies, which store no keys and forward clients to the members of a cluster.

Start with the module of the proxy that you need. The command lines of the first two are in `coord.server.run.proxy`.

::

    coord gateway start
      tcp          forwards TCP connections to healthy members

    coord grpc-proxy start
      grpc_proxy   serves the v3 API by calling a member
      watches      merges identical watches
      cache        caches serializable reads
      namespace    adds a prefix to the keys of requests, and removes it from responses

    Used by both
      members      health-checks the members, and calls them

    coord server --proxy
      v2           forwards the v2 API
"""

COMMANDS = ("gateway", "grpc-proxy")
