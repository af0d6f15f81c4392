"""Encoding of the messages between members."""

from hypothesis import given
from hypothesis import strategies as st

from coord.server.peers.codec import decode_message, encode_message
from coord.server.raft.consensus import ConfState, Entry, SnapshotMetadata
from coord.server.raft.messages import Kind, Message

numbers = st.integers(0, 2**64 - 1)
entries = st.builds(Entry, term=numbers, index=numbers, kind=st.integers(0, 1), data=st.binary(max_size=20))
ids = st.lists(numbers, max_size=3).map(tuple)
confs = st.builds(ConfState, voters=ids, learners=ids)
snapshots = st.none() | st.builds(SnapshotMetadata, index=numbers, term=numbers, conf=confs)
messages = st.builds(
    Message,
    kind=st.sampled_from(Kind),
    to=numbers,
    sender=numbers,
    term=numbers,
    log_term=numbers,
    index=numbers,
    commit=numbers,
    reject=st.booleans(),
    hint=numbers,
    entries=st.lists(entries, max_size=3),
    snapshot=snapshots,
    context=st.binary(max_size=9),
)


@given(messages)
def test_a_message_is_decoded_as_it_was_encoded(sent: Message) -> None:
    """The encoding begins with a length of four bytes, which the connection removes before decoding."""
    assert decode_message(encode_message(sent)[4:]) == sent
