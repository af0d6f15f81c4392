"""Encoding of Raft messages."""

from typing import Final

from google.protobuf.message import DecodeError

from coord._wire import statuses
from coord._wire.statuses import Refused, Status
from coord.server.peers.connections import frame
from coord.server.peers.peer_pb2 import Conf, Mark
from coord.server.peers.peer_pb2 import Message as Wire
from coord.server.raft.consensus import ConfState, Entry, SnapshotMetadata
from coord.server.raft.messages import Kind, Message


def encode_message(message: Message) -> bytes:
    """Return the frame for a message."""
    wire = Wire()
    wire.kind = message.kind
    wire.to = message.to
    wire.sender = message.sender
    wire.term = message.term
    wire.log_term = message.log_term
    wire.index = message.index
    wire.commit = message.commit

    # In most messages these fields have their defaults, which need no assignment.
    if message.reject:
        wire.reject = True
    if message.hint:
        wire.hint = message.hint
    if message.context:
        wire.context = message.context

    for entry in message.entries:
        wire.entries.add(term=entry.term, index=entry.index, kind=entry.kind, data=entry.data)
    if message.snapshot is not None:
        snapshot = message.snapshot
        conf = Conf(voters=snapshot.conf.voters, learners=snapshot.conf.learners)
        wire.snapshot.CopyFrom(Mark(index=snapshot.index, term=snapshot.term, conf=conf))
    return frame(wire.SerializeToString())


_KINDS: Final = {kind.value: kind for kind in Kind}


def decode_message(payload: bytes) -> Message:
    """Decode the payload of a frame.

    Raises:
        Refused: The payload is malformed, or its type is unknown to this version.
    """
    try:
        wire = Wire.FromString(payload)
    except DecodeError:
        raise Refused(Status(statuses.INVALID_ARGUMENT, "malformed message")) from None
    if wire.kind not in _KINDS:
        raise Refused(Status(statuses.INVALID_ARGUMENT, f"message of unknown kind {wire.kind}"))

    # No keywords here, because they would slow down every message and entry.
    entries = [Entry(entry.term, entry.index, entry.kind, entry.data) for entry in wire.entries[:]]
    snapshot = _decode_snapshot(wire.snapshot) if wire.HasField("snapshot") else None
    return Message(
        _KINDS[wire.kind],
        wire.to,
        wire.sender,
        wire.term,
        wire.log_term,
        wire.index,
        wire.commit,
        wire.reject,
        wire.hint,
        entries,
        snapshot,
        wire.context,
    )


def _decode_snapshot(wire: Mark) -> SnapshotMetadata:
    conf = ConfState(voters=tuple(wire.conf.voters), learners=tuple(wire.conf.learners))
    return SnapshotMetadata(index=wire.index, term=wire.term, conf=conf)
