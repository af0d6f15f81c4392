"""The replicated state machine: applies committed commands and serves reads.

Only this module modifies keys, leases, alarms, members and users. The same commands in the same order must produce the
same state and responses on every member, so results never depend on the clock, randomness or local settings. A command
that raises `Refused` has no effect, except for RESPONSE_TOO_LARGE.

The numbers that the generators yield are units of work; see `coord.server.runtime.steps`.

Source: etcd server/etcdserver/apply/apply.go.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from types import GeneratorType
from typing import Any, Final

from coord._wire import rpc_pb2 as pb
from coord._wire.statuses import Refused
from coord.server.mvcc.compaction import compact_steps, is_compaction_pending
from coord.server.mvcc.hash import hash_steps
from coord.server.mvcc.records import varint
from coord.server.mvcc.store import Store
from coord.server.runtime.invariant import invariant
from coord.server.runtime.steps import Steps, finish, sorted_steps
from coord.server.state import ranges
from coord.server.state.alarms import Alarms
from coord.server.state.auth import AuthStore, Caller, Logins
from coord.server.state.entry_pb2 import Envelope, Login
from coord.server.state.lessor import Lessor
from coord.server.state.members import Members
from coord.server.state.times import RevisionTimes
from coord.server.state.txn import RESPONSE_TOO_LARGE, Transaction, Writer, drop_reads
from coord.server.state.v2.store import V2Store
from coord.server.storage.backend import StorageBackend
from coord.server.watch.hub import WatchHub

type Response = Any  # a response message from rpc.proto, or its encoding
type Handler = Callable[[Any], Response]

# Frequent responses are encoded by hand. These are their protobuf fields: a tag, followed by a placeholder for a
# varint, or by two for a length and the content.
_HEADER_FIELD: Final = b"\x0a%c%b"  # of every response; its four numbers are so short that the length is one byte
_CLUSTER_ID_FIELD: Final = b"\x08%b"  # of ResponseHeader, like the next three
_MEMBER_ID_FIELD: Final = b"\x10%b"
_REVISION_TAG: Final = b"\x18"
_RAFT_TERM_TAG: Final = b"\x20"
_PREV_KV_FIELD: Final = b"\x12%b%b"  # of PutResponse

_RESPONSE_OVERHEAD_BYTES: Final = 512 * 1024
"""How much a fragment of a watch response may exceed the size limit for requests."""


class StateMachine:
    """The replicated state: keys, leases, alarms, members and users. It also feeds the watchers.

    Methods ending in `_steps` do potentially slow work incrementally; see `coord.server.runtime.steps`. Reads may run
    between the steps of a command, and see either none or all of its changes to the keys.
    """

    def __init__(
        self,
        backend: StorageBackend,
        *,
        cluster_id: int,
        member_id: int,
        term: Callable[[], int],
        now: Callable[[], float],
        min_lease_ttl: int = 2,
        lease_checkpoint_interval: float = 0.0,
        max_request_bytes: int = 1536 * 1024,
        auth_token_ttl: float = 300.0,
    ) -> None:
        self.store = Store(backend)
        self.lessor = Lessor(backend, min_ttl=min_lease_ttl, checkpoint_interval=lease_checkpoint_interval)
        self.alarms = Alarms(backend)
        self.members = Members(backend)
        self.auth = AuthStore(backend, self.lessor, Logins(now, auth_token_ttl))
        self.v2 = V2Store(backend)
        self.times = RevisionTimes(backend)

        self._ids = _CLUSTER_ID_FIELD % varint(cluster_id) + _MEMBER_ID_FIELD % varint(member_id)
        self._cluster_id = cluster_id
        self._member_id = member_id
        self._term = term
        self._now = now
        self._header_revision = self._header_term = -1  # what `_header` was encoded for
        self._header = b""

        max_response_bytes = max_request_bytes + _RESPONSE_OVERHEAD_BYTES
        self.watch_hub = WatchHub(self.store, self.encode_header, max_response_bytes=max_response_bytes)
        self.writer = Writer(self.store, self.lessor)

        self._handlers: dict[str, Handler] = {
            "put": self._put,
            "delete_range": self._delete_range,
            "txn": self._txn,
            "compaction": self._compaction,
            "lease_grant": self._lease_grant,
            "lease_revoke": self._lease_revoke,
            "lease_checkpoint": self._lease_checkpoint,
            "alarm": self._alarm,
            "member_attributes": self._member_attributes,
            "membership_change": self._membership_change,
            "login": self._login,
            "v2": self.v2.apply_steps,
        }
        for kind, (change, response) in self.auth.commands.items():
            self._handlers[kind] = partial(self._change_auth, change, response)

    # --- commands

    def apply(self, envelope: Envelope) -> Response:
        """Apply a command without yielding.

        Raises:
            Refused: See `begin`.
        """
        response = self.begin(envelope)
        if isinstance(response, GeneratorType):
            return finish(response)
        return response

    def begin(self, envelope: Envelope, *, answered: bool = True) -> Response | Steps[Response]:
        """Apply a command and return its response, or steps that must finish before the next command starts.

        `answered` is False if no request is waiting for the response.

        Raises:
            Refused: If the command is rejected. Every member rejects it, and it has no effect. The one exception is
                RESPONSE_TOO_LARGE, where the command was applied and only the response is lost.
        """
        kind = envelope.WhichOneof("body") or "none"
        if self.alarms:
            self.alarms.check(kind, envelope)
        if self.auth.enabled:
            self.auth.authorize(kind, envelope)

        if not answered:
            # Skip the reads. This changes the request, so it must follow the permission check, in which every member
            # has to check the same keys.
            if kind == "put":  # most of a follower's entries
                return self._put(envelope.put, answered=False)
            drop_reads(envelope)

        handler = self._handlers.get(kind, _unknown)
        request = getattr(envelope, kind, kind)  # without a known body, `_unknown` gets the kind to report
        return handler(request)

    def _put(self, request: pb.PutRequest, *, answered: bool = True) -> bytes | Steps[bytes]:
        """Write one key and return the encoded PutResponse. The caller only sends it, so no message is built.

        The response is empty unless `answered`. If watchers have yet to be notified, the result is the steps that
        notify them and then return the response.
        """
        writer = self.writer
        writer.check_lease(request)
        writer.check_existing(request)

        if not answered:
            request.prev_kv = False
        previous = writer.put(request)
        self.store.commit()

        response = self.header_field() if answered else b""
        if previous is not None:
            response += _PREV_KV_FIELD % (varint(len(previous)), previous)

        if self.watch_hub.unpublished:
            return self._publish_steps(response)
        return response

    def _publish_steps(self, response: Response) -> Steps[Response]:
        yield from self.watch_hub.publish()
        return response

    def _delete_range(self, request: pb.DeleteRangeRequest) -> Steps[Response]:
        return self._commit_steps(Transaction(self.store, self.writer).delete(request, pb.DeleteRangeResponse()))

    def _txn(self, request: pb.TxnRequest) -> Steps[Response]:
        return self._commit_steps(Transaction(self.store, self.writer).run(request))

    def _lease_revoke(self, request: pb.LeaseRevokeRequest) -> Steps[Response]:
        return self._commit_steps(self.writer.revoke(request.ID))

    def _commit_steps(self, writes: Steps[Response]) -> Steps[Response]:
        """Run a command's writes, commit them as one revision, notify the watchers, and return the response."""
        try:
            response = yield from writes
        except Refused:
            invariant(not self.store.changed, "a command was refused after it had written")
            raise

        self.store.commit()
        if self.watch_hub.unpublished:
            yield from self.watch_hub.publish()
        return _with_header(response, self.header_field())

    def _compaction(self, request: pb.CompactionRequest) -> pb.CompactionResponse:
        self.store.schedule_compaction(request.revision)
        return pb.CompactionResponse.FromString(self.header_field())

    def _lease_grant(self, request: pb.LeaseGrantRequest) -> pb.LeaseGrantResponse:
        ttl = self.lessor.grant(request.ID, request.TTL, self._now())
        response = pb.LeaseGrantResponse.FromString(self.header_field())
        response.ID = request.ID
        response.TTL = ttl
        return response

    def _lease_checkpoint(self, request: pb.LeaseCheckpointRequest) -> pb.LeaseCheckpointResponse:
        for checkpoint in request.checkpoints:
            self.lessor.checkpoint(checkpoint.ID, checkpoint.remaining_TTL)
        return pb.LeaseCheckpointResponse.FromString(self.header_field())

    def _alarm(self, request: pb.AlarmRequest) -> pb.AlarmResponse:
        response = pb.AlarmResponse.FromString(self.header_field())
        response.alarms.extend(self.alarms.apply(request))
        return response

    def _member_attributes(self, attributes: Any) -> pb.MemberUpdateResponse:
        members = self.members.publish(attributes)
        # As in etcd, cluster response headers have no revision.
        return pb.MemberUpdateResponse(header=self.header(revision=0), members=members)

    def _membership_change(self, change: Any) -> list[pb.Member]:
        return self.members.change(change)

    def _login(self, request: Login) -> pb.AuthenticateResponse:
        self.auth.login(request)
        response = pb.AuthenticateResponse.FromString(self.header_field())
        response.token = request.token
        return response

    def _change_auth(self, change: Callable[[Any], None], response: Any, request: Any) -> Response:
        """Apply a change to users or roles. `response` is the class of its response, which has only a header."""
        change(request)
        return response.FromString(self.header_field())

    # --- reads

    def get(self, key: bytes) -> bytes:
        """Return the encoded RangeResponse for a request that has only a key. This is the most common read."""
        store = self.store
        if store.changed:  # a command is between two steps, and its writes must not be visible yet
            record = store.get_at(key, store.revision)
        else:
            record = store.get(key)
        return self.header_field() + ranges.encode_single(record)

    def range(self, request: pb.RangeRequest) -> bytes:
        """Return the encoded RangeResponse without yielding. Meant for single keys; see `range_steps`.

        Raises:
            Refused: If the revision is compacted or in the future.
        """
        if request.revision > 0 or request.range_end or self.store.changed:
            return b"".join(finish(self.range_steps(request)))

        # For one key at the latest revision, skip the cost of the generators.
        return self.header_field() + ranges.single_key(self.store, request)

    def range_steps(self, request: pb.RangeRequest) -> Steps[list[bytes]]:
        """Read at the revision that is current at the first step, and return the parts of the encoded RangeResponse.

        The parts of a large response are never joined: copying 300 MB would block the server for half a second.

        Raises:
            Refused: If the revision is compacted or in the future.
        """
        store = self.store
        parts = [self.header_field()]
        if request.revision > 0:
            store.check_readable(request.revision)

        with store.pinned():
            for units, part in ranges.read(store, request, store.revision):
                if part:
                    parts.append(part)
                yield units
        return parts

    def read_txn(self, request: pb.TxnRequest) -> bytes:
        """Return the encoded TxnResponse without yielding. Meant for a few single keys; see `read_txn_steps`.

        Raises:
            Refused: If a requested revision is compacted or in the future, or the response would be too large.
        """
        response = finish(Transaction(self.store, self.writer).run(request))
        if response is None:
            raise Refused(RESPONSE_TOO_LARGE)
        return self.header_field() + response.SerializeToString()

    def read_txn_steps(self, request: pb.TxnRequest) -> Steps[pb.TxnResponse]:
        """Run a read-only transaction at the revision that is current at the first step; see `readonly_ranges`.

        Raises:
            Refused: If a requested revision is compacted or in the future, or the response would be too large.
        """
        header = self.header_field()
        with self.store.pinned():
            without_header = yield from Transaction(self.store, self.writer).run(request)
        response: pb.TxnResponse = _with_header(without_header, header)
        return response

    def lease_time_to_live(self, request: pb.LeaseTimeToLiveRequest) -> Steps[pb.LeaseTimeToLiveResponse]:
        """Return the remaining and granted TTLs as of this call, and the lease's keys if they are requested.

        The TTL is -1 if the lease does not exist.
        """
        response = pb.LeaseTimeToLiveResponse.FromString(self.header_field())
        response.ID = request.ID
        response.TTL = -1
        keys: list[bytes] = []
        if request.ID in self.lessor:
            response.TTL = int(self.lessor.remaining(request.ID, self._now()))
            response.grantedTTL = self.lessor.granted_ttl(request.ID)
            if request.keys:
                keys = self.lessor.keys_of(request.ID)

        # Only this part is a generator, so that the lease is read now instead of at the first step.
        def add_keys() -> Steps[pb.LeaseTimeToLiveResponse]:
            ordered = yield from sorted_steps(keys)
            for key in ordered:
                response.keys.append(key)
                yield 1
            return response

        return add_keys()

    def lease_leases(self, caller: Caller) -> Steps[pb.LeaseLeasesResponse]:
        """Return the leases that exist as of this call, nearest expiry first.

        Raises:
            Refused: From the returned steps, if the caller may not read the keys of every lease.
        """
        response = pb.LeaseLeasesResponse.FromString(self.header_field())
        ids = self.lessor.ids()

        # Only this part is a generator, so that the IDs are read now instead of at the first step.
        def add_leases() -> Steps[pb.LeaseLeasesResponse]:
            ordered = yield from self.lessor.by_expiry(ids)
            for _, lease_id in ordered:
                if self.auth.enabled:
                    self.auth.check_leases(caller, (lease_id,))
                response.leases.add(ID=lease_id)
                yield 4 if self.auth.enabled else 1  # work units
            return response

        return add_leases()

    def renew_lease(self, lease_id: int) -> int:
        """Renew a lease. The TTL is 0 if it does not exist or has expired. The lessor must be primary."""
        return self.lessor.renew(lease_id, self._now())

    def hash_kv_steps(self, revision: int) -> Steps[pb.HashKVResponse]:
        """Compute the hash of all keys at `revision`, or at the current revision if it is 0.

        Raises:
            Refused: If the revision is compacted or in the future.
        """
        if revision > 0:
            self.store.check_readable(revision)

        # Read these before hashing, because commands may be applied between steps.
        hash_revision = revision or self.store.revision
        compacted = self.store.compact_revision
        header = self.header_field()
        digest = yield from hash_steps(self.store, hash_revision)

        response = pb.HashKVResponse.FromString(header)
        response.hash = digest
        response.compact_revision = compacted
        response.hash_revision = hash_revision
        return response

    @property
    def revision(self) -> int:
        """The current revision of the store."""
        return self.store.revision

    @property
    def compact_revision(self) -> int:
        """The last compacted revision, or -1 if there is none. Reads at earlier revisions are rejected."""
        return self.store.compact_revision

    @property
    def scrubbed_revision(self) -> int:
        """The last compacted revision whose data has been fully removed."""
        return self.store.finished_compaction

    # --- compaction

    @property
    def compaction_pending(self) -> bool:
        """Whether any compacted data has yet to be removed."""
        return is_compaction_pending(self.store) or self.times.rows_before(self.compact_revision) > 0

    def compaction_steps(self) -> Steps[None]:
        """Remove compacted data; see `compact_steps`. Run this while `compaction_pending` is true."""
        yield from self.times.compact_steps(self.compact_revision)
        yield from compact_steps(self.store)

    # --- restoring

    def restore_steps(self) -> Steps[None]:
        """Load the state from the backend. Leases do not expire until the lessor is promoted."""
        self.alarms.load()
        self.members.load()
        self.auth.load()
        yield from self.v2.load()
        yield from self.times.load()
        lease_of_key = yield from self.store.load()
        yield from self.lessor.load(lease_of_key)

    def adopt(self, loaded: StateMachine) -> None:
        """Adopt the state loaded from the snapshot that has just replaced the backend's data."""
        first_skipped = self.store.revision + 1
        self.store.adopt(loaded.store)
        self.lessor.adopt(loaded.lessor)
        self.v2.adopt(loaded.v2)
        self.times.adopt(loaded.times)

        # These are small enough to be loaded again.
        self.alarms.load()
        self.members.load()
        self.auth.logins.clear()  # the skipped entries may have revoked these tokens
        self.auth.load()

        self.watch_hub.revisions_skipped(first_skipped)

    def restore(self) -> None:
        """Like `restore_steps`, but without yielding."""
        finish(self.restore_steps())

    # --- response headers

    def header(self, revision: int | None = None) -> pb.ResponseHeader:
        """Return a response header, by default with the current revision."""
        return pb.ResponseHeader(
            cluster_id=self._cluster_id,
            member_id=self._member_id,
            revision=self.store.revision if revision is None else revision,
            raft_term=self._term(),
        )

    def header_field(self) -> bytes:
        """Return the current header encoded as response field 1. It is cached until the revision or term changes."""
        revision = self.store.revision
        term = self._term()
        if revision != self._header_revision or term != self._header_term:
            self._header = self._encode_header(revision, term)
            self._header_revision = revision
            self._header_term = term
        return self._header

    def encode_header(self, revision: int) -> bytes:
        """Encode the header for `revision` as field 1 of a response."""
        return self._encode_header(revision, self._term())

    def _encode_header(self, revision: int, term: int) -> bytes:
        header = self._ids
        if revision:
            header += _REVISION_TAG + varint(revision)
        if term:
            header += _RAFT_TERM_TAG + varint(term)
        return _HEADER_FIELD % (len(header), header)


def _with_header(response: Response | None, header: bytes) -> Response:
    """Add the encoded header to a response. None stands for a response that was too large, and raises `Refused`."""
    if response is None:
        raise Refused(RESPONSE_TOO_LARGE)
    response.MergeFromString(header)
    return response


def _unknown(kind: object) -> Response:
    """Fail on an entry that this version does not recognize. Skipping it would make this member diverge."""
    invariant(condition=False, what="a log entry has an unknown kind", kind=kind)
