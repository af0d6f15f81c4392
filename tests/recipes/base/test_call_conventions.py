"""Calls that look right are right: success is true, and a function's keywords never collide with coord's."""

import coord


def test_success_is_true(coord_client: coord.Client) -> None:
    """If success were None, ``if held.check():`` would take the wrong branch."""
    latch = coord_client.latch("ready", count=1)
    queue = coord_client.queue("mail")
    pair = coord_client.double_barrier("alone", parties=1)
    latch.count_down()
    queue.put("hello")

    with coord_client.lock("stock") as held, queue.take() as job:
        assert held.check() is True
        assert held.extend() is True
        assert job.check() is True
        assert job.extend() is True
        assert coord_client.session().check() is True

    assert latch.wait(timeout=5) is True
    assert queue.join(timeout=5) is True
    assert pair.enter(timeout=5) is True
    assert pair.leave(timeout=5) is True
    assert coord_client.rate_limit("api", rate=10).acquire(timeout=5) is True
    assert coord_client.election("cron").leader_only(lambda _leader: None).start().wait(timeout=5) is True


def test_keywords_reach_the_decorated_function(coord_client: coord.Client) -> None:
    """The function's keywords have names that a decorator could mistake for its own parameters."""
    keywords = dict.fromkeys(("self", "function", "timeout", "name"), 1)

    for decorate in (
        coord_client.lock("a"),
        coord_client.once("b"),
        coord_client.unique("c"),
        coord_client.every("1h", name="d"),
    ):
        echo = decorate(lambda **given: given)
        assert echo(**keywords) == keywords
