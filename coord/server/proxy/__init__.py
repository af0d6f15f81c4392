"""Proxies for the v3 API: ``coord gateway start`` and ``coord grpc-proxy start``.

`command` reads the flags and runs one of them. Both use `members`, which checks the health of the members and calls
them. `tcp` is the gateway. `grpc_proxy` is the gRPC proxy; `watches`, `cache` and `namespace` are its parts.
"""

COMMANDS = ("gateway", "grpc-proxy")
