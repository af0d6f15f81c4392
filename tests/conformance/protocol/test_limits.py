"""Size limits on requests, messages and transactions.

`wire` sends raw gRPC requests, without coord's client, to a shared server. `fresh(*flags)` starts an empty server for
one test and returns such a connection to it. `prefix` is a key that no other test uses, and no key begins with it yet.
`refused(ERROR)` asserts that its block fails with exactly that gRPC code and message.

MAX_REQUEST is the default of --max-request-bytes, 1.5 MiB. gRPC itself accepts messages that are 512 KiB larger,
MAX_MESSAGE.
"""

import re

import grpc
import pytest

from tests.conformance.errors import TOO_LARGE
from tests.conformance.wire import op_put, refused

MAX_REQUEST = 1572864
MAX_MESSAGE = MAX_REQUEST + 512 * 1024


def test_largest_value(wire):
    # the limit is on the encoded internal request: value, key and about 26 bytes, depending on the request ID
    largest = MAX_REQUEST - 40
    wire.put(b"big", b"x" * largest)
    assert len(wire.get(b"big").value) == largest
    wire.delete(b"big")


def test_value_that_is_too_large(wire, prefix):
    """The value alone is as large as the limit, so with its key the request exceeds it."""
    with refused(TOO_LARGE):
        wire.put(prefix, b"x" * MAX_REQUEST)
    assert wire.range(prefix).count == 0


def test_txn_that_is_too_large(wire, prefix):
    """Each put of 800 kB would fit alone, but the limit applies to the whole transaction."""
    before = wire.revision()
    with refused(TOO_LARGE):
        wire.txn(success=[op_put(prefix + b"%d" % number, b"x" * 800_000) for number in range(2)])
    assert wire.revision() == before


def test_message_over_the_transport_limit(wire, prefix):
    with pytest.raises(grpc.RpcError) as caught:
        wire.put(prefix, b"x" * MAX_MESSAGE)
    assert caught.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
    pattern = rf"grpc: received message larger than max \(\d+ vs\. {MAX_MESSAGE}\)"
    assert re.fullmatch(pattern, str(caught.value.details())) is not None


def test_max_request_bytes_is_configurable(fresh):
    wire = fresh("--max-request-bytes=1000")
    wire.put(b"k", b"x" * 900)
    with refused(TOO_LARGE):
        wire.put(b"k", b"x" * 1000)
    assert len(wire.get(b"k").value) == 900


def test_read_of_a_large_key_is_not_limited(wire, prefix):
    """The request is larger than MAX_REQUEST, but that limit applies only to writes."""
    assert wire.range(prefix + b"x" * MAX_REQUEST).count == 0
