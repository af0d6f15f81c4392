"""The gRPC stream that all watches of a client share.

Start with `machine`, which decides without I/O what to send, what to deliver and where to resume. `hub` drives it, in a
thread or an asyncio task.
"""
