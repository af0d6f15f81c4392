"""Proxies: ``coord gateway start``, ``coord grpc-proxy start`` and ``coord server --proxy``.

`tcp` is the gateway. `grpc_proxy` is the gRPC proxy; `watches`, `cache` and `namespace` are its parts. Both use
`members`, which checks the health of the members and calls them; `run/proxy.py` has their command lines. `v2` forwards
the v2 API.
"""

COMMANDS = ("gateway", "grpc-proxy")
