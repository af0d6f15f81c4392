"""The list of changes misses nothing after a compaction, or else says so."""

import asyncio

import pytest

import coord
from coord.console.feed import Feed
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
