"""gRPC over HTTP/2, for threads and for asyncio.

Start with `transport_threads.Pool`, whose methods are the interface of both transports.

::

    transport_threads   each call has a connection to itself, and runs in the calling thread
    transport_asyncio   all calls of an event loop share one connection to each endpoint

    exchange            the protocol without I/O: turns calls into bytes, and bytes into responses
    dialing             what both transports share: name lookup, sockets, TLS and timeouts
    checks              when to check on a member that keeps a call or a stream waiting
    waker               wakes a thread that is waiting for a socket
"""
