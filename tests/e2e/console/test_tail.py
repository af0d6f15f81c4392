"""The list of changes misses nothing after a compaction, or else says so."""

import asyncio
import re

import pytest

import coord
from coord.console.feed import Feed
from coord.errors import Unavailable
from tests.e2e.console.pages import loaded, mounted
from tests.support.waiting import until

pytestmark = pytest.mark.process

NOTICE = "could not follow all changes"


@pytest.fixture
def compacted(fresh_server):
    """A client of a server whose compaction has removed a part of what a new console replays."""
    with coord.connect(fresh_server().endpoint) as client:
        client.put("old", "1")
        compact(client)
        yield client


def compact(client):
    client.compact(client.put("other", "1").header.revision)


def before_the_first_watch(monkeypatch, action):
    """Call `action` once, when the console has read the current revision and has not begun to watch."""
    read_schemas = Feed._read_schemas

    async def read_after_action(feed):
        monkeypatch.setattr(Feed, "_read_schemas", read_schemas)
        await asyncio.to_thread(action)
        await read_schemas(feed)

    monkeypatch.setattr(Feed, "_read_schemas", read_after_action)


def test_changes_between_a_compaction_and_the_start_are_listed(compacted):
    compacted.put("recent", "1")

    with mounted(compacted) as browser:
        until(lambda: ">recent<" in loaded(browser, "tail"), "the change is listed")
        assert NOTICE not in loaded(browser, "tail")


def test_a_change_during_the_start_is_listed_once(compacted, monkeypatch):
    before_the_first_watch(monkeypatch, lambda: compacted.put("during", "1"))

    with mounted(compacted) as browser:
        loaded(browser, "tail")
        compacted.put("after", "1")
        until(lambda: ">after<" in loaded(browser, "tail"), "the last change is listed")
        page = loaded(browser, "tail")

    assert page.count(">during<") == 1
    assert NOTICE not in page


def test_changes_that_are_compacted_during_the_start_are_reported_as_missing(compacted, monkeypatch):
    def write_and_compact():
        compacted.put("during", "1")
        compact(compacted)

    before_the_first_watch(monkeypatch, write_and_compact)

    with mounted(compacted) as browser:
        until(lambda: NOTICE in loaded(browser, "tail"), "the gap is reported")


def test_changes_that_are_compacted_after_a_failed_start_are_reported_as_missing(compacted, monkeypatch):
    def write_compact_and_fail():
        compacted.put("during", "1")
        compact(compacted)
        raise Unavailable("the connection was lost")

    before_the_first_watch(monkeypatch, write_compact_and_fail)

    with mounted(compacted) as browser:
        until(lambda: NOTICE in browser.get("tail").text, "the gap is reported")


@pytest.mark.same_on_etcd
def test_a_compaction_in_the_middle_of_the_replay_leaves_no_silent_hole(compacted, monkeypatch):
    record = Feed._record

    def record_after_compaction(feed, event, now):
        monkeypatch.setattr(Feed, "_record", record)
        compacted.compact(newest)
        record(feed, event, now)

    for _ in range(40):  # more than the client buffers, so the replay comes in parts
        compacted.put("large", b"x" * 1_000_000)
    compacted.put("last", "1")
    newest = compacted.put("other", "1").header.revision
    monkeypatch.setattr(Feed, "_record", record_after_compaction)

    with mounted(compacted) as browser:
        until(lambda: re.search(f">last<|{NOTICE}", loaded(browser, "tail")), "the change or the gap is shown")
