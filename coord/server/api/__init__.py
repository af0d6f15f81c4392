"""The server's gRPC services and its health and metrics endpoints.

Most modules implement one etcd service as a class, whose `routes` are its entries in `transport/handler_table.py`.
Handlers validate a request in the same order as etcd, serve reads from the state machine, and propose writes to the
replica (`member/replica.py`). Start with `kv.py`.
"""
