"""The etcd v3 protocol, as far as the client and the server share it. Nothing here does I/O.

Read methods.py first: it lists every call with its messages.

::

    Calls
      methods         the path, the message types and the kind of each RPC method
      convert         operations to protobuf requests, and protobuf responses to values
      watch           the same for a watch stream

    Errors
      statuses        the gRPC status codes, and etcd's exact messages
      error_mapping   which exception a status becomes, and whether its request may be retried

    HTTP/2
      frames          encodes frames, and the gRPC messages in them
      hpack           header compression

    Messages: each .proto file is the source of a generated ``_pb2`` module
      rpc             the requests and responses of etcd's main services
      mvcc            key-value pairs and watch events
      auth            users, roles and permissions
      lock            the lock service
      election        the election service
      health          gRPC's standard health service
      extensions      what the bundled server adds to etcd's protocol
"""
