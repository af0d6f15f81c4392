"""Server-side HTTP/2, limited to what gRPC needs. Start with `connection`, which ties the other modules together.

::

    connection   the asyncio protocol of one client: time slices, write buffering and shutdown
    reader       parses and validates the client's frames, and opens streams
    writer       sends responses within the client's flow-control windows
    keepalive    sends and acknowledges pings, and closes unresponsive connections
    stream       the state of one request and its response

Frames and HPACK are encoded in `coord._wire`, which the client shares.
"""
