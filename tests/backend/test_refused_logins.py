"""The keeper stops repeating a refused login once nothing depends on it. Each one costs the server a slow hash.

The keeper is the client's background worker, and `ManualDriver` plays its clock and its server. `take(kind)` asserts
that a request of that kind is pending and returns it, and `answer` gives it a result or an error. `due_in()` is None if
the keeper has no more work. A declared key, such as a registration, makes it request a lease.
"""

from coord._backend.renewal import Phase
from coord.errors import AuthenticationFailed
from tests.backend.keeper_driver import Grant, ManualDriver, Revoke

REFUSAL = AuthenticationFailed("wrong password")


def test_no_lease_is_requested_for_a_key_that_was_withdrawn() -> None:
    driver = ManualDriver()
    declaration = driver.keeper.declare(b"key", b"value", ttl=10)
    driver.answer(driver.take(Grant), error=REFUSAL)

    declaration.withdraw()
    driver.clock.advance(60)

    assert not driver.poll()
    assert driver.due_in() is None


def test_the_next_key_does_not_inherit_the_refusal() -> None:
    """The password may be right by the time of the second declaration, so it must not report the error of the first."""
    driver = ManualDriver()
    first = driver.keeper.declare(b"key", b"value", ttl=10)
    driver.answer(driver.take(Grant), error=REFUSAL)
    first.withdraw()
    driver.poll()

    second = driver.keeper.declare(b"key", b"value", ttl=10)
    driver.clock.advance(1)
    driver.take(Grant)

    assert second.last_error is None


def test_a_refused_revocation_is_repeated_for_one_ttl() -> None:
    """The client gives up a lease of 10 s, and its revocation is refused after 9 s and after 10 s. By then the lease
    expires by itself, so the keeper stops.
    """
    driver = ManualDriver()
    session = driver.session(ttl=10)
    driver.keeper.lose(session, cause="history")

    driver.clock.advance(9)
    driver.answer(driver.take(Revoke), error=REFUSAL)
    driver.clock.advance(1)
    driver.answer(driver.take(Revoke), error=REFUSAL)

    assert session.phase is Phase.GONE
    assert driver.due_in() is None
