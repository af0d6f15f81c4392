"""`coord put` stores what was typed, byte for byte, as etcdctl does."""

import pytest

import coord
from coord.cli.main import main
from tests.support.servers import ServerProcess


def test_a_value_that_is_no_text(server: ServerProcess, prefix: bytes) -> None:
    key = prefix.decode() + "raw"
    with pytest.raises(SystemExit) as ended:
        main(("--endpoints", server.endpoint, "put", key, "\udcff\udcfe"))  # how Python represents such bytes in argv
    assert not ended.value.code

    with coord.connect(server.endpoint) as client:
        found = client.get(key)
    assert found is not None
    assert found.value == b"\xff\xfe"
