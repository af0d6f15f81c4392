"""The page of all events, timelines and the replay cache.

`store` is a client of a new server, and `mounted(store)` yields an HTTP client for its console. `loaded` returns the
HTML of a page, and `section` and `rows` return parts of it. `contend` adds a holder or waiter to a lock. After
`hold_in_turn`, web-1 (pid 401) has held a lock and web-2 (pid 400) holds it.

A replay reads past events from the server with `Client.history`. Only the bundled server records their times
(`has_times`); etcd does not.
"""

import asyncio
import html
import os
import random
import re
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import pairwise
from typing import Any

import pytest

import coord
from coord.console import timeline
from coord.types import Access, HistoryEvent, Tenure
from tests.e2e.console.pages import follow, hidden_fields, loaded, mounted, section
from tests.e2e.console.support import add_dead_job, contend
from tests.support.servers import ServerProcess
from tests.support.waiting import until

pytestmark = pytest.mark.process

REFRESH = {"X-Refresh": "1"}


@pytest.fixture
def store(fresh_server) -> Iterator[coord.Client]:
    with coord.connect(fresh_server().endpoint) as client:
        yield client


@pytest.fixture
def replays(monkeypatch) -> list[bytes | str | None]:
    """The names of the replays so far. Overlapping ones are listed as "overlap"."""
    names: list[bytes | str | None] = []
    original = coord.aio.Client.history
    running = asyncio.Lock()

    async def history(self: coord.aio.Client, name: bytes | None, **options: Any) -> Any:
        names.append("overlap" if running.locked() else name)
        async with running:
            await asyncio.sleep(0.3 * (name == b"slow"))
            return await original(self, name, **options)

    monkeypatch.setattr(coord.aio.Client, "history", history)
    return names


def rows(page: str, title: str) -> list[str]:
    """Return the text of each row in a section's table, without the header."""
    found = re.findall(r"<tr.*?</tr>", section(page, title), re.DOTALL)[1:]
    return [" ".join(html.unescape(re.sub("<[^>]+>", " ", row)).split()) for row in found]


def hold_in_turn(client: coord.Client, name: str) -> None:
    """web-2 waits for web-1, and still holds the lock."""
    first = client.lease.grant(ttl=600).id
    second = client.lease.grant(ttl=600).id
    contend(client, first, name, host="web-1", pid=401)
    contend(client, second, name, host="web-2", pid=400)
    client.lease.revoke(first)


def test_a_lock_shows_those_who_held_it_before_the_console_started(store):
    hold_in_turn(store, "invoices")

    with mounted(store) as browser:
        page = loaded(browser, "lock?name=invoices")
        drawing = page.partition('class="timeline"')[2].partition("</section>")[0]
        assert re.findall(r'<span title="([^"]*)"', drawing) == ["web-1 (pid 401)", "web-2 (pid 400)"]

        current, previous = rows(page, "Holders and waiters")
        assert re.match(r"web-2 .* still holding", current)
        assert previous.startswith("web-1")
        assert "begins at revision" in page

        # An hour ago, nobody held the lock. Without times, the page says that it cannot tell.
        earlier = loaded(browser, "lock?name=invoices&until=1h")
        if store.history().has_times:
            assert not rows(earlier, "Holders and waiters")
        else:
            assert "Timeline by revision" in page
            assert "does not record" in earlier


def test_a_change_of_leader_links_to_the_events_around_it(store):
    """The candidate "first" leads while an instance is registered, and "second" after 30 uses of another lock.

    The link for the older leader must select its event, and show the registration next to it.
    """
    with store.register("api", "a:1"), store.election("scheduler").lead("first"):
        pass
    for _ in range(30):
        store.lock("noise").acquire().release()

    with store.election("scheduler").lead("second"), mounted(store) as browser:
        page = follow(browser, loaded(browser, "locks"), "scheduler")
        me = f"pid {os.getpid()}"
        until(lambda: me in section(loaded(browser, "lock?name=scheduler"), "Queue now"), "the leader is named")

        assert [row.split()[0] for row in rows(page, "Leaders and candidates")] == ["second", "first"]

        # The leaders are listed newest first, so the last link is that of "first".
        links = re.findall(r'"/ops/(history\?around=[^"]*)', page)
        around = loaded(browser, html.unescape(links[-1]))

    selected_row = re.findall('<tr class="selected">.*?</tr>', around, re.DOTALL)[0]
    assert "first on" in selected_row
    assert "a:1" in section(around, "Events")


def test_events_are_filtered_by_process_group_name_and_time(store):
    """A lock, a configuration and a queue have events. `names(query)` returns those that the filtered page lists."""

    def names(query: str) -> set[str]:
        return set(re.findall(r"[?;]name=([\w/]+)\"", section(loaded(browser, f"history?{query}"), "Events")))

    hold_in_turn(store, "invoices")
    store.config("/app/", author="ann").update_stored({"level": "debug"})
    add_dead_job(store, "mail", item="dear ana", reason="mailbox full")

    with mounted(store) as browser:
        assert names("") == {"invoices", "/app/", "mail"}
        assert names("q=web-2") == names("q=(pid 401") == names("name=invoices") == {"invoices"}
        assert names("group=changes") == {"/app/"}

        if store.history().has_times:
            assert names("since=1h") == names("")
            assert names("until=2001-01-01 03:12") == set()

        assert "is not a time" in loaded(browser, "history?since=yesterday")
        assert "dear ana" in follow(browser, loaded(browser, "history"), "Show job")


def test_values_are_not_sent_until_they_are_shown(store):
    """A job's payload, its error message and a leader's value all contain the word "private"."""
    add_dead_job(store, "mail", item="private payload", reason="private message")
    paths = ("history", "history?name=mail", f"queue-job?name=mail&id={store.queue('mail').dead()[0].id}")

    with store.election("primary").lead("postgres://app:private@db/shop"), mounted(store, show_values=False) as browser:
        for path in (*paths, "lock?name=primary"):
            assert "private" not in loaded(browser, path), path
        assert "ConnectionError" in loaded(browser, paths[-1])

        # Turn on "Show values".
        browser.post("values", data=hidden_fields(loaded(browser, "history")))
        for path in paths:
            assert "private message" in loaded(browser, path), path


def test_a_history_is_replayed_once_and_never_by_a_refresh(store, replays):
    """Replays are expensive, so each history is read once, and only one at a time.

    `replays` lists the name of each replay, None for all events, or "overlap" if two ran at once.

    The replay of the lock "slow" is delayed, so that the next request arrives during it. `REFRESH` marks a request as a
    page's automatic refresh, which must show new events without another replay.
    """
    with mounted(store) as browser:
        assert "Reload the page" in browser.get("lock?name=slow", headers=REFRESH).text
        assert not replays

        browser.get("lock?name=slow")
        loaded(browser, "history")

        hold_in_turn(store, "slow")
        paths = ("lock?name=slow", "history?q=slow")
        until(lambda: all("(pid 400)" in browser.get(path, headers=REFRESH).text for path in paths), "it is followed")
        for path in paths:
            loaded(browser, path)

    assert replays == [b"slow", None]


def test_users_see_only_the_history_that_they_may_read(store):
    """ana sees the holder of the lock "classified", and then loses access to everything outside ana/.

    The console must not keep showing her the history that it has already loaded.
    """

    def log_in(user: str):
        browser = stack.enter_context(mounted(store))
        browser.post("login", data=hidden_fields(browser.get("").text) | {"user": user, "password": "password"})
        return browser

    def everything(browser) -> str:
        paths = ("history", "history?name=classified", "lock?name=classified")
        return "".join(loaded(browser, path) for path in paths)

    for user in ("root", "ana"):
        store.auth.add_user(user, "password")
        store.auth.add_role(user)
        store.auth.grant_role(user, user)
    store.auth.grant("ana", "ana/", prefix=True, access=Access.READ)
    store.auth.grant("ana", "", prefix=True, access=Access.READ)
    contend(store, store.lease.grant(ttl=600).id, "classified", host="hidden-host", pid=1)
    hold_in_turn(store, "ana/lock")

    store.auth.enable()

    with ExitStack() as stack:
        root = stack.enter_context(coord.connect(store.endpoints, user="root", password="password"))
        ana = log_in("ana")
        assert "hidden-host" in everything(ana)

        root.auth.revoke("ana", "", prefix=True)
        until(lambda: "hidden-host" not in ana.get("locks").text, "the console has noticed")
        until(lambda: "may not read" in ana.get("history").text, "it serves pages again")
        assert "hidden-host" not in everything(ana)

        assert "web-1" in loaded(ana, "lock?name=ana/lock")
        assert ana.get("queue-job?name=mail&id=1").status_code == 403


def test_an_outage_does_not_restore_revoked_access(fresh_server):
    """ana loses her permission after she has loaded the history, and then the server is killed.

    During an outage the console shows its last data, which must not include what she may no longer read.
    """
    server = fresh_server()
    with coord.connect(server.endpoint) as store:
        for user in ("root", "ana"):
            store.auth.add_user(user, "password")
            store.auth.add_role(user)
            store.auth.grant_role(user, user)

        store.auth.grant("ana", "", prefix=True, access=Access.READ)
        contend(store, store.lease.grant(ttl=600).id, "classified", host="hidden-host", pid=1)
        store.auth.enable()

        with mounted(store) as ana:
            ana.post("login", data=hidden_fields(ana.get("").text) | {"user": "ana", "password": "password"})
            assert "hidden-host" in loaded(ana, "history")

            with coord.connect(server.endpoint, user="root", password="password") as root:
                root.auth.revoke("ana", "", prefix=True)
            until(lambda: "no read permission" in ana.get("history").text, "the console has noticed")

            server.kill()
            until(lambda: ana.get("history").status_code != 403, "the outage is noticed")
            assert "hidden-host" not in ana.get("history").text


def test_an_earlier_time_extends_the_replay(monkeypatch):
    """By default, only the last revision is replayed here, which is the key "later". Asking for an hour reads more."""
    monkeypatch.setattr("coord._client.history.replay.REVISIONS_FOR_ALL", 1)
    with ServerProcess("bundled") as server, coord.connect(server.start().endpoint) as store:
        hold_in_turn(store, "invoices")
        store.put("later", "")

        with mounted(store) as browser:
            assert "web-1" not in loaded(browser, "history")
            assert "web-1" in loaded(browser, "history?since=1h")


@pytest.mark.parametrize(
    ("steps", "over_time"), [((0, 0, 0, 0.1, 1, 3600), True), ((0, 5, -3), False), ((0, 5, None), False)]
)
def test_successive_holders_never_overlap(steps: tuple[float | None, ...], over_time: bool):
    """Lays out the timeline of a lock with more holders than it can show. Each bar must end before the next begins.

    Time advances by one of `steps` between events, and None is an event without a time. If time runs backward or is
    missing, the axis shows revisions instead, and `over_time` is false.
    """
    for seed in range(20):
        choose = random.Random(seed).choice
        now = 1e9
        events = list[HistoryEvent]()
        for revision in range(timeline.MAX_TENURES + 10):
            step = choose(steps)
            now += step or 0
            clock = "" if step is None else "server"
            events.append(HistoryEvent(revision, kind="lock", name="a", action="", message="", time=now, clock=clock))

        # Each holder has the lock from one event to the next.
        tenures = [
            Tenure("lock", "a", who=f"{start.revision:03}", fence=1, requested=start, acquired=start, ended=end)
            for start, end in pairwise(events)
        ]

        drawn = timeline.lay_out(tenures[::-1], since=None, until=None)
        assert drawn is not None
        assert drawn.over_time == over_time
        assert len(drawn.lanes) == timeline.MAX_TENURES

        bars = [bar for (bar,) in drawn.lanes.values()]

        # Positions and widths are percentages of the axis.
        assert all(0 <= a.x <= round(a.x + a.width, 2) <= b.x <= 100 for a, b in pairwise(bars))


@pytest.mark.parametrize(("width", "over_time"), [(5, True), (60, False)])
def test_only_narrow_bounds_are_drawn_over_time(width: float, over_time: bool):
    acquired = HistoryEvent(1, kind="lock", name="a", action="acquired", message="", time=1e9, clock="observer")
    released = acquired._replace(revision=2, action="released", time=None, clock="", earliest=1e9, latest=1e9 + width)
    tenure = Tenure("lock", "a", who="web-1", fence=1, requested=acquired, acquired=acquired, ended=released)

    drawn = timeline.lay_out([tenure], since=None, until=None)
    assert drawn is not None
    assert drawn.over_time == over_time
