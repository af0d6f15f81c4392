"""Proxies: ``coord gateway start``, ``coord grpc-proxy start`` and ``coord server --proxy``.

`tcp` is the gateway. `grpc_proxy` is the gRPC proxy; `watches`, `cache` and `namespace` are its components. Both use
`members`, which health-checks the members and calls them; `run/proxy.py` defines their command lines. `v2` forwards the
v2 API.
"""

COMMANDS = ("gateway", "grpc-proxy")
