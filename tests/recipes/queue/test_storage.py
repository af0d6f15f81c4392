"""Tests of the stored keys and values of queues, and of how the first jobs are found."""

from __future__ import annotations

import logging

import pytest

from coord._core.model import KeyValue
from coord.ops import Put, Txn
from coord.recipes._blocking.queue.queue import Queue
from coord.recipes.queue.storage import (
    QueueEntry,
    QueueHead,
    QueueKeys,
    milliseconds,
    parse_content,
    parse_entry,
    parse_ready,
    parse_slot,
)
from tests.support.direct_backend import Place

ROOT = b"coord/queues/mail/"


def test_keys_of_other_programs_are_ignored(caplog: pytest.LogCaptureFixture) -> None:
    place = Place()
    for key in (b"ready/x", b"ready/64/x", b"later/x", b"later/0000000000000001-x", b"taken/job/x"):
        place.server.txn(Txn(then=(Put(ROOT + key, b"?"),)))
    mail = Queue(place.client(), "mail")
    mail.put("0")
    with caplog.at_level(logging.WARNING, logger="coord.queue"):
        with mail.take() as job:
            assert job.text == "0"
        assert mail.try_take() is None
    assert "taken/job/x" in caplog.text


def test_a_job_without_content_is_removed(caplog: pytest.LogCaptureFixture) -> None:
    place = Place()
    entry = QueueEntry("gone")
    place.server.txn(Txn(then=(Put(QueueKeys("mail").ready_key(entry)),)))
    mail = Queue(place.client(), "mail")
    mail.put("x")
    with caplog.at_level(logging.WARNING, logger="coord.queue"):
        assert mail.take().text == "x"
    assert "'gone'" in caplog.text


@pytest.mark.parametrize(
    "slot", ["", "64", "64/1-x", "6/0000000000000001-x", "64/000000000000000g-x", "64/0000000000000001"]
)
def test_invalid_slots(slot: str) -> None:
    names = QueueKeys("mail")
    assert parse_ready(names, KeyValue(names.ready + slot.encode(), b"", create_revision=40)) is None


def test_entries_are_parsed_as_they_were_encoded() -> None:
    entry = QueueEntry("a-1-2", 7, 12, 15, 99, 3)
    assert parse_slot(entry.slot) == QueueEntry("a-1-2", 7, 12)
    assert parse_entry(entry.encode(by="x")) == (
        entry,
        {"slot": entry.slot, "order": 15, "due": 99, "tries": 3, "by": "x"},
    )
    names = QueueKeys("mail")
    item = KeyValue(names.ready_key(entry), entry.encode_ready(), create_revision=40)
    assert parse_ready(names, item) == entry
    fresh = QueueEntry("a-1-2", 7, 12)
    assert fresh.encode_ready() == b""
    assert parse_ready(names, KeyValue(names.ready_key(fresh), b"", create_revision=40)) == QueueEntry(
        "a-1-2", 7, 12, 40
    )
    assert parse_ready(names, item._replace(value=b"[]")) is None
    for wrong in (b"", b"{}", b"[]", b'{"slot":1}', b'{"slot":"64/0000000000000001-x","order":"y","due":0,"tries":0}'):
        assert parse_entry(wrong) is None


def test_content_without_metadata_is_the_value() -> None:
    assert parse_content(b"plain").value == b"plain"
    assert parse_content(b"[1]\nrest").value == b"[1]\nrest"


def test_due_times_are_rounded_up() -> None:
    assert milliseconds(1.0001) == 1001
    assert milliseconds(1.0) == 1000
    assert milliseconds(-5) == 0


def test_first_jobs_come_before_all_jobs_that_the_page_does_not_show() -> None:
    place = Place()
    names = QueueKeys("mail")
    revisions = {}
    for _ in range(10):
        place.server.put(b"other", b"")
    # "a" has the smallest slot, but was put last.
    for job, seen in (("b", 9), ("c", 10), ("d", 13), ("a", 1)):
        put = place.server.txn(Txn(then=(Put(names.ready_key(QueueEntry(job, slot_revision=seen))),)))
        revisions[job] = put.header.revision
    assert revisions["c"] <= 13 < revisions["d"]

    def sure(limit: int) -> list[str]:
        head = QueueHead(names)
        head.page_size = limit
        return [each.entry.job for each in head.parse_page(place.server.txn(Txn(then=head.read_ops()))).first_jobs]

    assert sure(1) == sure(2) == []
    assert sure(4) == sure(5) == ["b", "c", "d", "a"]
    place.server.put(names.ready_key(QueueEntry("e", slot_revision=14)), b"")
    assert sure(4) == ["b", "c"]
