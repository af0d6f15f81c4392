"""Reading a recording on a real etcd. The tests write its keys themselves, so that they can choose times and damage.

`pages` has the keys of a recording of `HOURS` pages. Each covers ten revisions and an hour, in which "web-<hour>" holds
the lock "invoices" for the second minute. "chief" leads throughout. The store is compacted up to the recording's end.
"""

import json
import re
import time
import tracemalloc
import zlib
from collections.abc import Iterator
from html import unescape
from typing import Any

import pytest

import coord
from coord._client.history import chunks, recording, replay
from coord._client.history.chunks import Chunk
from coord.types import EventHistory, HistoryEvent
from tests.conftest import make_server
from tests.e2e.console.pages import loaded, mounted, section
from tests.e2e.server.recordings import PATIENCE, actions, iso
from tests.e2e.support import subprocesses
from tests.support.servers import ETCD, ServerProcess

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.real_etcd]

HOURS = 10
START = int(time.time()) - 24 * 3600


def at(hour: int, minute: float = 0) -> float:
    return START + hour * 3600 + minute * 60


def event(revision: int, name: str, action: str, who: str, fence: int, when: float) -> HistoryEvent:
    message = f"{who} {action} {name}"
    return HistoryEvent(
        revision, "lock", name, action, message, who=who, subject=who, fence=fence, time=when, clock="observer"
    )


def chunk_of(hour: int) -> Chunk:
    after = 1 + 10 * hour
    events = [
        event(after + 1, "invoices", "acquired", f"web-{hour}", fence=after + 1, when=at(hour, 1)),
        event(after + 2, "invoices", "released", f"web-{hour}", fence=after + 1, when=at(hour, 2)),
    ]
    present = [event(after, "leader", "holding", "chief", fence=1, when=at(hour))]
    return Chunk(after, after + 10, began=at(hour), ended=at(hour + 1), events=events, present=present)


def holders(history: EventHistory) -> list[str]:
    """Return the holders of "invoices" and the gaps, in order."""
    return [event.who or event.action for event in history.events if event.action in ("acquired", "gap")]


def web(*hours: int) -> list[str]:
    return [f"web-{hour}" for hour in hours]


@pytest.fixture
def etcd() -> Iterator[ServerProcess]:
    with make_server(ETCD) as server:
        yield server.start()


@pytest.fixture
def client(etcd: ServerProcess) -> Iterator[coord.Client]:
    with coord.connect(etcd.endpoint, timeout=PATIENCE) as client:
        yield client


@pytest.fixture
def pages(client: coord.Client) -> list[bytes]:
    for _ in range(10 * HOURS):
        client.put("data", "")
    client.compact(1 + 10 * HOURS)

    keys = []
    for page in map(chunk_of, range(HOURS)):
        value = chunks.pack(chunks.encode(page))
        keys.append(chunks.page_key(page, len(value)))
        client.put(keys[-1], value)
    return keys


@pytest.fixture
def short_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the pages older than the revisions that are read by default, as they are after a few hours."""
    monkeypatch.setattr(replay, "REVISIONS_FOR_ALL", HOURS)
    monkeypatch.setattr(replay, "REVISIONS_FOR_ONE", HOURS)


@pytest.mark.usefixtures("pages")
def test_only_the_pages_of_a_range_are_read(client: coord.Client) -> None:
    everything = client.history("invoices")
    assert holders(everything) == web(*range(HOURS))
    assert (everything.begins, everything.first_time) == ("recording", START)

    part = client.history("invoices", max_revisions=HOURS, back_to=at(3, 1), up_to=at(3, 5))
    assert holders(part) == [*web(2, 3, 4), "gap", *web(9)]
    assert part.begins == "limit"
    assert holders(part.select(since=at(3, 1), until=at(3, 5))) == web(3)


@pytest.mark.usefixtures("pages")
def test_a_tenure_that_outlasts_the_read_ends_in_a_gap(client: coord.Client) -> None:
    """Without the gap, it would seem to last to this day."""
    history = client.history("leader", back_to=at(1), up_to=at(1)).select(since=at(1), until=at(1))

    gap = history.tenures()[0].ended
    assert gap is not None
    assert "were not read" in gap.message


def test_a_page_from_a_wrong_clock_does_not_hide_the_later_ones(client: coord.Client, pages: list[bytes]) -> None:
    client.delete(chunks.PAGES, prefix=True)
    for hour in range(HOURS):
        page = chunk_of(hour)
        if hour == 2:
            page.ended = at(1000)
        value = chunks.pack(chunks.encode(page))
        client.put(chunks.page_key(page, len(value)), value)

    history = client.history("invoices", back_to=at(6), up_to=at(6, 5))
    assert holders(history.select(since=at(6), until=at(6, 5))) == web(6)


@pytest.mark.usefixtures("pages")
def test_a_time_before_the_recording_is_unknown(etcd: ServerProcess, client: coord.Client) -> None:
    """An empty answer would say that nobody led."""
    before = iso(at(-1))

    with subprocesses.coord(f"--endpoints={etcd.endpoint}", "history", "leader", f"--until={before}") as command:
        assert command.wait_for_exit(PATIENCE) == 0
    assert "Nothing is known about that time" in command.text

    with mounted(client) as browser:
        assert "Nothing is known about that time" in loaded(browser, f"lock?name=leader&until={before}")
        assert "Nothing is known" not in loaded(browser, f"lock?name=leader&until={iso(at(1))}")


@pytest.mark.parametrize("limit", ["MAX_UNPACKED_PER_READ", "MAX_KEPT_PER_READ"])
@pytest.mark.usefixtures("pages")
def test_a_read_that_reaches_its_limit_shows_a_gap(
    client: coord.Client, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    monkeypatch.setattr(recording, limit, 2000)

    history = client.history("invoices", back_to=START)
    first, *_, gap, last = holders(history)
    assert [first, gap, last] == ["web-0", "gap", "web-9"]


def edited(position: int, replacement: Any, column: int | None = None) -> bytes:
    """Return the page of hour 4 with another value in its JSON, or in a column of its events."""
    stored = json.loads(chunks.encode(chunk_of(4)))
    if column is None:
        stored[position] = replacement
    else:
        stored[position][column] = replacement
    return zlib.compress(json.dumps(stored).encode())


def test_a_damaged_page_is_a_dated_gap_and_costs_little_memory(client: coord.Client, pages: list[bytes]) -> None:
    damaged = {
        "empty": b"",
        "garbage": b"\xff" * 99,
        "truncated": chunks.pack(chunks.encode(chunk_of(4)))[:-5],
        "nested": zlib.compress(b"[" * 100_000),
        "bomb": zlib.compress(b" " * 100_000_000),
        "future revision": edited(1, 10**12),
        "absurd time": edited(2, 1e999),
        "foreign revisions": edited(4, [1, 10**6], column=0),
        "short column": edited(4, [], column=4),
        "not a str": edited(4, [{}, 5], column=4),
        "forged gap": edited(4, ["gap", "gap"], column=3),
    }

    for label, value in damaged.items():
        client.put(pages[4], value)
        tracemalloc.start()
        history = client.history(max_revisions=None)
        _, peak = tracemalloc.get_traced_memory()
        tracemalloc.stop()

        assert peak < 50_000_000, label
        [gap] = history.select(name="invoices", since=at(4, 1), until=at(4, 2)).events
        assert (gap.action, gap.earliest, gap.latest) == ("gap", at(4), at(5)), label
        assert actions(history.select(name="leader"))[:3] == ["holding", "gap", "holding"], label


def test_stored_text_is_escaped(etcd: ServerProcess, client: coord.Client, pages: list[bytes]) -> None:
    hostile = "\x1b[2J<script>\ud800"
    page = chunk_of(9)
    page.events = [event._replace(message=hostile, who=hostile) for event in page.events]
    client.delete(pages[9])
    client.put(pages[9], chunks.pack(chunks.encode(page)))

    with subprocesses.coord(f"--endpoints={etcd.endpoint}", "history", "invoices") as command:
        assert command.wait_for_exit(PATIENCE) == 0
    assert "<script>" in command.text
    assert "\x1b" not in command.text

    with mounted(client) as browser:
        html = loaded(browser, "lock?name=invoices")
    assert "&lt;script&gt;" in section(html, "Timeline")
    assert "[2J<script>" not in html


def test_the_timeline_shows_a_gap_as_a_band(client: coord.Client, pages: list[bytes]) -> None:
    client.delete(pages[4])

    with mounted(client) as browser:
        html = loaded(browser, f"lock?name=leader&since={iso(at(3))}&until={iso(at(7))}")
    assert "the recording lacks them" in html
    assert "by revision" not in html
    assert section(html, "Holders and waiters").count(">before<") == 4  # it was not seen to request or acquire

    rectangles = re.findall(r'<rect class="(\w+)" x="([\d.]+)%" width="([\d.]+)%"', section(html, "Timeline"))
    drawn = [(role, round(float(x)), round(float(width))) for role, x, width in rectangles]
    assert sorted(drawn) == [("holding", 0, 25), ("holding", 50, 50), ("unknown", 25, 25)]


@pytest.mark.usefixtures("pages")
def test_the_console_reads_the_pages_that_an_earlier_range_skipped(client: coord.Client) -> None:
    with mounted(client) as browser:
        assert "web-0" in loaded(browser, f"lock?name=invoices&since={iso(at(0))}&until={iso(at(0, 5))}")
        assert "web-6" in loaded(browser, f"lock?name=invoices&since={iso(at(6))}&until={iso(at(6, 5))}")


@pytest.mark.usefixtures("pages", "short_reads")
def test_a_tab_asks_for_a_reload_once_another_has_read_a_later_range(client: coord.Client) -> None:
    """Both tabs share one replay, and a refresh starts none."""
    early = f"lock?name=invoices&since={iso(at(0))}&until={iso(at(0, 5))}"
    with mounted(client) as browser:
        loaded(browser, early)
        loaded(browser, f"lock?name=invoices&since={iso(at(6))}&until={iso(at(6, 5))}")

        assert "Reload the page" in browser.get(early, headers={"X-Refresh": "1"}).text
        assert "web-0" in loaded(browser, early)


@pytest.mark.usefixtures("pages", "short_reads")
def test_an_old_time_links_to_the_events_around_it(client: coord.Client) -> None:
    with mounted(client) as browser:
        timeline = loaded(browser, f"lock?name=invoices&since={iso(at(3))}&until={iso(at(3, 5))}")
        around = loaded(browser, unescape(re.findall(r'"/ops/(history\?around=[^"]*)', timeline)[0]))
    assert "web-3 acquired invoices" in section(around, "Events")


def test_without_a_recording_the_command_is_named(etcd: ServerProcess, client: coord.Client) -> None:
    with subprocesses.coord(f"--endpoints={etcd.endpoint}", "history", "--since=1h") as command:
        assert command.wait_for_exit(PATIENCE) == 2
    assert "coord record-history" in command.text

    with mounted(client) as browser:
        assert "coord record-history" in loaded(browser, "history")
        assert "coord record-history" in loaded(browser, "lock?name=invoices")
