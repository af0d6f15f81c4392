"""gRPC and HTTP for the server.

`handler_table.py` lists all methods, with their handlers and permissions. `grpc_server.py` serves them over `http2/`,
on the sockets of `listeners.py` and with TLS from `certificates.py`. For outgoing connections, `addresses.py` resolves
and connects, and `tunnel.py` adds TLS to gRPC channels.

`http1.py` serves HTTP/1.1 on the same addresses. `web.py` enforces access control, and `gateway.py` translates between
JSON and the handlers.
"""
