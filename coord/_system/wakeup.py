"""A descriptor through which one thread wakes another."""

from __future__ import annotations

import contextlib
import os
import socket
import sys

if sys.platform == "linux":

    class Wakeup:
        """Readable from `post` until `clear`. With `blocking`, `clear` waits for a post."""

        __slots__ = ("_event",)

        def __init__(self, *, blocking: bool = False) -> None:
            flags = os.EFD_CLOEXEC
            if not blocking:
                flags |= os.EFD_NONBLOCK
            self._event = os.eventfd(0, flags)

        def fileno(self) -> int:
            return self._event

        def post(self) -> None:
            os.eventfd_write(self._event, 1)

        def clear(self) -> None:
            try:
                os.eventfd_read(self._event)
            except BlockingIOError:
                return

        def close(self) -> None:
            os.close(self._event)

else:

    class Wakeup:
        """Readable from `post` until `clear`. With `blocking`, `clear` waits for a post."""

        __slots__ = ("_reader", "_writer")

        def __init__(self, *, blocking: bool = False) -> None:
            reader, writer = socket.socketpair()
            if sys.platform == "win32":
                writer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

            self._reader = _End(fileno=reader.detach())
            self._writer = _End(fileno=writer.detach())
            self._reader.setblocking(blocking)
            self._writer.setblocking(False)  # noqa: FBT003

        def fileno(self) -> int:
            return self._reader.fileno()

        def post(self) -> None:
            with contextlib.suppress(BlockingIOError):  # enough posts are pending
                self._writer.send(b"\0")

        def clear(self) -> None:
            with contextlib.suppress(BlockingIOError):
                self._reader.recv(1 << 16)

        def close(self) -> None:
            self._writer.close()
            self._reader.close()

    class _End(socket.SocketType):
        """The C type, which gevent does not bind to a thread."""

        def __del__(self) -> None:
            self.close()  # no warning: the garbage collector may run this before the owner's finalizer
