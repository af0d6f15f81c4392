"""gRPC and HTTP for the server.

`handler_table.py` has all methods, with their handlers and permissions. `grpc_server.py` serves them over HTTP/2
(`http2/`), `listeners.py` opens the addresses, with and without TLS, and `self_signed.py` makes
the certificates for `--auto-tls` and `--peer-auto-tls`. For outgoing connections, `addresses.py` resolves and connects,
and `tunnel.py` gives TLS to gRPC channels.

`http1.py` serves HTTP/1.1 on the same addresses. `web.py` decides who may use it, `gateway.py` translates between JSON
and the handlers.
"""
