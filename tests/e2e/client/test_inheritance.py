"""Child processes use the server and the namespace of their parent, however they are started."""

from collections.abc import Iterator
from pathlib import Path

import pytest

import coord
from tests.conftest import make_server
from tests.e2e.client.inheritance import check_children

pytestmark = [pytest.mark.process, pytest.mark.timeout(120)]


@pytest.fixture(scope="module")
def protected() -> Iterator[str]:
    """The URL of a server that requires a password."""
    with make_server("bundled") as server, coord.connect(server.start().endpoint) as client:
        client.auth.add_user("root", "secret")
        client.auth.add_role("root")
        client.auth.grant_role("root", "root")
        client.auth.enable()
        yield server.endpoint


@pytest.mark.parametrize(
    ("on_import", "in_main", "expected"),
    [
        (
            "",
            "coord.configure(url, namespace='shop/', user='root', password='secret')",
            "busy busy AuthenticationFailed",
        ),
        ("", "coord.use_as_default(coord.connect('memory://', namespace='shop/'))", "busy busy busy"),
        ("", "coord.configure(url, user='root', password=lambda: 'secret')", "AuthenticationFailed " * 2),
        ("coord.configure(url, user='root', password=lambda: 'secret')", "", "busy busy"),
        ("coord.configure('memory://')", "", "busy busy"),
    ],
    ids=["password", "chosen client", "unpicklable password", "configured on import", "embedded server"],
)
def test_no_child_gets_its_parents_lock(
    protected: str, on_import: str, in_main: str, expected: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A program chooses its server, on import or in its main block, and holds a lock. Its children try to acquire it.

    `expected` has the outcome of a "spawn" child, a "forkserver" child and, if there is a third word, a separate Python
    program. A child that ended up on another server would print "acquired". A password reaches only multiprocessing's
    children, and only if it can be pickled or is set on import.
    """
    check_children(protected, on_import, in_main, expected, tmp_path=tmp_path, monkeypatch=monkeypatch)
