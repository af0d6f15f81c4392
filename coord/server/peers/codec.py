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
    wire.kind, wire.to, wire.sender, wire.term = message.kind, message.to, message.sender, message.term
    wire.log_term, wire.index, wire.commit = message.log_term, message.index, message.commit
    if message.reject:
        wire.reject = True
    if message.hint:
        wire.hint = message.hint
    if message.context:
        wire.context = message.context
    for entry in message.entries:
        wire.entries.add(term=entry.term, index=entry.index, kind=entry.kind, data=entry.data)
    if message.snapshot is not None:
        mark = message.snapshot
        wire.snapshot.CopyFrom(
            Mark(index=mark.index, term=mark.term, conf=Conf(voters=mark.conf.voters, learners=mark.conf.learners))
        )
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
        [Entry(each.term, each.index, each.kind, each.data) for each in wire.entries[:]],
        _mark(wire.snapshot) if wire.HasField("snapshot") else None,
        wire.context,
    )


def _mark(wire: Mark) -> SnapshotMetadata:
    return SnapshotMetadata(wire.index, wire.term, ConfState(tuple(wire.conf.voters), tuple(wire.conf.learners)))
