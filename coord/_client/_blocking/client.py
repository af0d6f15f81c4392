"""The blocking form of `coord.client.client`, generated from it by tools/generate_blocking.py."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta
from types import TracebackType
from typing import Any, Self

from coord import connection_url, ops
from coord.builder import TxnBuilder
from coord.client import calls, retry
from coord.client.address import Endpoint, Password, Tls
from coord.client.background import Handle, Program, Programs, health_listener
from coord.client.blocking.auth import Auth
from coord.client.blocking.connection import Connection
from coord.client.blocking.leases import Leases
from coord.client.blocking.maintenance import Maintenance
from coord.client.blocking.watch import Watch
from coord.client.calls import Call
from coord.client.client import CALL_SECONDS, PAGE_SIZE, SESSION_TTL, ClientBase, T, connection_settings, raw_call
from coord.client.lease_session import Session
from coord.client.leases import whole_seconds
from coord.client.port import BlockingPort
from coord.client.retry import Timeout
from coord.client.watch import OnCompacted, watch_spec
from coord.errors import CoordError, UsageError
from coord.model import DEFAULT, DeleteResult, Health, KeyValue, Member, PutResult, RangeResult, ServerStatus, TxnResult
from coord.ops import Get, Order, Target, span
from coord.program import run_blocking
from coord.recipes.blocking import Recipes
from coord.waiting import in_thread
from coord.wire.methods import Method


class Client(ClientBase, Recipes):
    """A client of an etcd cluster or of coord's own server, with etcd's calls, watches, sessions and all recipes.

    It connects when it is first used. Use it as a context manager, or close it. A blocking client may be shared by all
    threads. An asyncio client is for the event loop in which it is first used: make one for each ``asyncio.run``.

    Keys and values are text, which is stored as UTF-8, or bytes. Results have bytes. The `timeout` of a call includes
    connecting and all retries. It is a number of seconds or a timedelta. With None a call waits forever, and with 0 it
    makes one attempt, which may take a second.

    Args:
        url: The URL of the cluster, see `coord.connection_url`; several in a list or separated by commas. None uses the
            environment, or else the local server. With endpoints from the environment, ``ETCDCTL_USER``,
            ``ETCDCTL_CACERT`` and etcdctl's other variables are the defaults of `user`, `password` and `tls`.
        namespace: A prefix for all keys, including those of recipes. Results have the keys without it. If `url` is
            None, the default is ``COORD_NAMESPACE``.
        timeout: The default timeout of all calls.
        user: The user, if the servers use authentication.
        password: The password of the user. If it changes from time to time, a `pathlib.Path` of a file with it, or a
            function that returns it.
        tls: Certificates for https endpoints.

    Raises:
        UsageError: If the URL or an argument is malformed.
        NotConfigured: If no endpoint is given and a local server is not allowed here.
    """

    _port: BlockingPort | None = None
    _programs: Programs | None = None

    def __init__(
        self,
        url: str | Sequence[str] | None = None,
        *,
        namespace: str | bytes | None = None,
        timeout: Timeout = CALL_SECONDS,
        user: str | None = None,
        password: Password | None = None,
        tls: Tls | None = None,
    ) -> None:
        if namespace is None:
            namespace = connection_url.namespace_from_environment() if url is None else b""
        super().__init__(namespace=namespace, timeout=timeout)
        self._place = connection_url.find(url)
        try:
            settings = connection_settings(self._place.url, user, password, tls, self._place.use_variables)
            revive = self._place.revive if self._place.local is not None else None
            self._connection = Connection(settings, self._history, unreachable=revive)
            self._core = self._connection.core
        except BaseException:
            self._place.leave()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Close the client: stop background programs, deregister instances, revoke the leases and end all calls.

        Calls that wait raise `ClosedError`. Writes that were sent and not answered raise `OutcomeUnknown`. This takes a
        few seconds at most, whatever the servers do, and continues if it is interrupted. Only a running function of
        `every` or `run_while_leader` is awaited without a limit. Closing again is harmless.
        """
        try:
            if self._programs is not None:
                self._programs.close()
        finally:
            try:
                self._made_port().close()
            finally:
                try:
                    self._connection.close()
                finally:
                    if self._place.embedded is not None:
                        in_thread(self._place.leave)

    # --- keys

    def get(
        self,
        key: str | bytes,
        *,
        revision: int = 0,
        serializable: bool = False,
        timeout: Timeout = DEFAULT,
    ) -> KeyValue | None:
        """Read one key; None if it does not exist.

        With `serializable` one member answers from its own state, which may be old, without asking the leader.

        Raises:
            Compacted, FutureRevision: If `revision` cannot be read.
            CallTimeout, Unavailable, RequestRefused, HistoryLost, ClosedError.
        """
        wanted = ops.get(key, revision=revision, serializable=serializable)
        return self.run(calls.fetch_one(wanted, self._namespace), timeout)

    def range(
        self,
        key: str | bytes,
        *,
        prefix: bool = False,
        from_key: bool = False,
        range_end: str | bytes | None = None,
        limit: int = 0,
        revision: int = 0,
        order: Order = Order.NONE,
        target: Target = Target.KEY,
        serializable: bool = False,
        keys_only: bool = False,
        count_only: bool = False,
        timeout: Timeout = DEFAULT,
    ) -> RangeResult:
        """Read several keys at one revision.

        Raises:
            Compacted, FutureRevision: If `revision` cannot be read.
            CallTimeout, Unavailable, RequestRefused, HistoryLost, ClosedError.
        """
        wanted = ops.get(
            key,
            prefix=prefix,
            from_key=from_key,
            range_end=range_end,
            limit=limit,
            revision=revision,
            order=order,
            target=target,
            serializable=serializable,
            keys_only=keys_only,
            count_only=count_only,
        )
        return self.read(wanted, timeout=timeout)

    def read(self, request: ops.Get, *, timeout: Timeout = DEFAULT) -> RangeResult:
        """Like `range`, for a request that was made with `coord.ops`, which has all filters of etcd.

        Raises:
            Compacted, FutureRevision: If `revision` cannot be read.
            CallTimeout, Unavailable, RequestRefused, HistoryLost, ClosedError.
        """
        return self.run(calls.fetch(request, self._namespace), timeout)

    def scan(
        self,
        prefix: str | bytes,
        *,
        page: int = PAGE_SIZE,
        revision: int = 0,
        serializable: bool = False,
        keys_only: bool = False,
        timeout: Timeout = DEFAULT,
    ) -> Iterator[KeyValue]:
        """Iterate over all keys with this prefix, in order and at one revision.

        The keys are read in pages of `page` keys, and `timeout` applies to each page.

        Raises:
            UsageError: If the page size is not positive, or the revision is negative.
            Compacted: If the revision was compacted before the last page was read.
            CallTimeout, Unavailable, RequestRefused, HistoryLost, ClosedError.
        """
        if page <= 0 or revision < 0:
            raise UsageError("page must be positive, and revision cannot be negative")
        start, end = span(prefix, prefix=True)
        more = True
        while more:
            wanted = Get(start, end, limit=page, revision=revision, serializable=serializable, keys_only=keys_only)
            found = self.read(wanted, timeout=timeout)
            revision = revision or found.header.revision
            more = found.more
            for item in found.items:
                yield item
                start = item.key + b"\x00"  # the next key after this one

    def put(
        self,
        key: str | bytes,
        value: str | bytes = b"",
        *,
        lease: int = 0,
        previous: bool = False,
        keep_lease: bool = False,
        timeout: Timeout = DEFAULT,
    ) -> PutResult:
        """Write one key.

        Raises:
            OutcomeUnknown: If it was sent and no answer came.
            LeaseNotFound: If the lease does not exist.
            CallTimeout, Unavailable, RequestRefused, HistoryLost, ClosedError.
        """
        wanted = ops.put(key, value, lease=lease, previous=previous, keep_lease=keep_lease)
        return self.write(wanted, timeout=timeout)

    def write(self, request: ops.Put, *, timeout: Timeout = DEFAULT) -> PutResult:
        """Like `put`, for a request that was made with `coord.ops`.

        Raises:
            OutcomeUnknown: If it was sent and no answer came.
            CallTimeout, Unavailable, RequestRefused, HistoryLost, ClosedError.
        """
        return self.run(calls.put(request, self._namespace), timeout)

    def delete(
        self,
        key: str | bytes,
        *,
        prefix: bool = False,
        from_key: bool = False,
        range_end: str | bytes | None = None,
        previous: bool = False,
        timeout: Timeout = DEFAULT,
    ) -> DeleteResult:
        """Delete one key or a range. It is no error if there is none.

        Raises:
            OutcomeUnknown: If it was sent and no answer came.
            CallTimeout, Unavailable, RequestRefused, HistoryLost, ClosedError.
        """
        wanted = ops.delete(key, prefix=prefix, from_key=from_key, range_end=range_end, previous=previous)
        return self.run(calls.delete(wanted, self._namespace), timeout)

    def txn(self) -> ClientTxn:
        """Begin a transaction: ``client.txn().when(missing("k")).put("k", "v").commit()``."""
        return ClientTxn(self)

    def compact(self, revision: int, *, physical: bool = False, timeout: Timeout = DEFAULT) -> None:
        """Discard the history before `revision`. With `physical`, wait until the server has removed it.

        Raises:
            Compacted, FutureRevision: If `revision` cannot be compacted.
            OutcomeUnknown: If it was sent and no answer came.
            CallTimeout, Unavailable, RequestRefused, HistoryLost, ClosedError.
        """
        self.run(calls.compact(revision, physical=physical), timeout)

    # --- watches and sessions

    def watch(
        self,
        key: str | bytes,
        *,
        prefix: bool = False,
        range_end: str | bytes | None = None,
        from_revision: int = 0,
        previous: bool = False,
        puts: bool = True,
        deletes: bool = True,
        on_compacted: OnCompacted = "resync",
        progress: bool = False,
        timeout: float | timedelta | None = None,
    ) -> Watch:
        """Watch a key or a range: ``for batch in client.watch("cfg/", prefix=True): …``.

        Args:
            key: The key, or the start of the range.
            prefix: Watch every key that begins with `key`.
            range_end: Watch every key from `key` up to, but not including, this one.
            from_revision: The first revision to deliver; 0 for changes from now on. "Now" is when the server has
                created the watch, which ``with client.watch(…)`` waits for.
            previous: Also deliver each key as it was before.
            puts: Deliver puts.
            deletes: Deliver deletions.
            on_compacted: What to do if the next events were compacted. "resync" delivers the whole range at one
                revision, in a batch with ``resync=True``, and continues from there. "raise" ends the watch with
                `Compacted`.
            progress: Also deliver batches without events, whose revision says how far the watch has come.
            timeout: Seconds that each wait may take; None waits forever.

        Raises:
            UsageError: If the range or the revision is invalid, or neither puts nor deletions are wanted.
            ClosedError: If the client was closed.
        """
        spec = watch_spec(
            key,
            prefix=prefix,
            range_end=range_end,
            from_revision=from_revision,
            previous=previous,
            puts=puts,
            deletes=deletes,
            progress=progress,
        )
        return Watch(self.port, spec, on_compacted=on_compacted, timeout=timeout, opening=self._timeout)

    def session(self, ttl: float | timedelta = SESSION_TTL, *, timeout: Timeout = DEFAULT) -> Session:
        """A lease that is kept alive until the client closes. Callers with the same `ttl` share it.

        Keys put with ``lease=session.lease`` live as long as this client does.

        Raises:
            UsageError: If `ttl` is invalid.
            CallTimeout, Unavailable, RequestRefused, ClosedError.
        """
        port = self.port
        wanted = retry.seconds(timeout, self._timeout)
        deadline = None if wanted is None else port.now() + wanted
        return run_blocking(port.session(whole_seconds(ttl), deadline=deadline))

    @property
    def port(self) -> BlockingPort:
        """The interface that recipes use; see `coord.port.Port`.

        Raises:
            ForkedError: If the embedded server runs in the parent process.
        """
        if self._place.embedded is not None:
            self._place.check_process()
        return self._port or self._made_port()

    def _made_port(self) -> BlockingPort:
        if self._port is not None:
            return self._port
        made = BlockingPort(
            self._connection, namespace=self._namespace, timeout=self._timeout, revive=self._place.revive
        )
        # Two threads may come here at the same time, or a thread and a signal handler that interrupted it and must not
        # wait for a lock. `setdefault` is atomic. With two ports there would be two keepers, one of them never closed.
        port: BlockingPort = vars(self).setdefault("_port", made)
        return port

    def background(self, program: Program, *, name: str) -> Handle:
        """Run a program, a coroutine function that takes the port, in the background until the client is closed.

        Raises:
            ClosedError: If the client was closed.
        """
        port = self.port  # each time, since it raises ForkedError in some forked children
        programs = self._programs or vars(self).setdefault("_programs", Programs(port))
        return programs.start(program, name=name)

    def add_listener(self, callback: Callable[[Health], object]) -> Callable[[], None]:
        """Call `callback` with the new `health` whenever the state of the connection changes.

        It is called for one change after the other: in asyncio on the event loop, where it may be a coroutine function,
        otherwise in a thread of its own. Its exceptions are logged. A forked child has no listeners.

        Returns:
            A function that removes the callback.

        Raises:
            ClosedError: If the client was closed.
        """
        return self.background(health_listener(self._history.monitor, callback), name="listener").end

    # --- the cluster

    def status(self, endpoint: str | None = None, *, timeout: Timeout = DEFAULT) -> ServerStatus:
        """The status of one endpoint; by default of the one that calls go to.

        Raises:
            CallTimeout, Unavailable, RequestRefused, ClosedError.
        """
        chosen = self.endpoint(endpoint)
        return self.run(calls.status(chosen.address), timeout, endpoint=chosen)

    def members(self, *, linearizable: bool = True, timeout: Timeout = DEFAULT) -> tuple[Member, ...]:
        """The members of the cluster.

        Raises:
            CallTimeout, Unavailable, RequestRefused, ClosedError.
        """
        return self.run(calls.members(linearizable=linearizable), timeout)

    def leader(self, timeout: Timeout = DEFAULT) -> Endpoint:
        """The endpoint of the leader.

        Raises:
            NoLeader: If there is none at present, or no member publishes its address.
            CallTimeout, Unavailable, RequestRefused, ClosedError.
        """
        remaining = self._shared_timeout(timeout)
        members = self.members(timeout=remaining())  # first, since it finds an endpoint that answers
        return self._leader_among(self.status(timeout=remaining()), members)

    @property
    def lease(self) -> Leases:
        """The calls for leases: grant, renew, revoke and list them."""
        return Leases(self)

    @property
    def auth(self) -> Auth:
        """Users, roles and permissions."""
        return Auth(self)

    @property
    def maintenance(self) -> Maintenance:
        """Alarms, members, defragmentation and snapshots."""
        return Maintenance(self)

    # --- any method of etcd

    def run(self, call: Call[T], timeout: Timeout = DEFAULT, *, endpoint: Endpoint | None = None) -> T:
        """Make a call of `coord.client.calls`.

        Raises:
            CoordError: See `coord.client.connection.Connection.unary`.
        """
        self._place.check_process()
        deadline, once = self._limits(timeout)
        try:
            return self._connection.unary(call, deadline=deadline, once=once, endpoint=endpoint)
        except CoordError as error:
            call.raise_unless_done(error)
            return call.read(None)

    def call(self, method: Method | str, request: Any, *, write: bool = True, timeout: Timeout = DEFAULT) -> Any:
        """Call any unary method with its own protobuf message and return the response message.

        The namespace is not added to keys. With ``write=False`` the call may be repeated.

        Raises:
            UsageError: If there is no such method, or it takes another message.
            OutcomeUnknown, CallTimeout, Unavailable, RequestRefused, HistoryLost, ClosedError.
        """
        return self.run(raw_call(method, request, write), timeout)

    def stream(
        self, method: Method, request: Any, endpoint: str | None = None, timeout: Timeout = None
    ) -> Iterator[Any]:
        """Iterate over the messages of a server stream. It is not resumed if the connection breaks.

        Raises:
            CallTimeout, Unavailable, RequestRefused, ClosedError.
        """
        self._place.check_process()
        deadline, _ = self._limits(timeout)
        opened = self._connection.open_stream(
            method, request, deadline=deadline, until=deadline, endpoint=self.endpoint(endpoint)
        )
        try:
            for message in opened:
                yield message
        finally:
            opened.cancel()


class ClientTxn(TxnBuilder):
    """A transaction of a client: conditions and operations, then `commit`."""

    def __init__(self, client: Client) -> None:
        super().__init__()
        self._client = client

    def commit(self, *, timeout: Timeout = DEFAULT) -> TxnResult:
        """Send the transaction. The result is true if all conditions held, and has one result for each operation.

        Raises:
            OutcomeUnknown: If it was sent and no answer came.
            CallTimeout, Unavailable, RequestRefused, HistoryLost, ClosedError.
        """
        return self._client.run(calls.txn(self.op, self._client.namespace), timeout)
