"""The times that `coord history` and the console accept. It is 09:43:30 on 5 January 2027 in Central Europe."""

import random
import time
from datetime import datetime

import pytest

from coord._client.history.time_range import parse_duration, parse_range
from coord.errors import UsageError
from coord.types import HistoryEvent

NOW = datetime.fromisoformat("2027-01-05 09:43:30+01:00").timestamp()
CENTRAL_EUROPE = "CET-1CEST,M3.5.0,M10.5.0/3"


@pytest.fixture(autouse=True)
def zone(request):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", getattr(request, "param", CENTRAL_EUROPE))
        patch.setattr("coord._client.history.time_range.time", type("Time", (), vars(time) | {"time": lambda: NOW}))
        time.tzset()
        yield
    time.tzset()


def local(timestamp):
    return timestamp and time.strftime("%d %H:%M:%S", time.localtime(timestamp))


@pytest.mark.parametrize(
    ("since", "until", "first", "last"),
    [
        ("9:12", "09:12", "05 09:12:00", "05 09:12:59"),
        ("09:43", "09:44", "05 09:43:00", "05 09:44:59"),
        ("", "10:00", None, "05 10:00:59"),
        ("1h30m", "10:00", "05 08:13:30", "05 10:00:59"),
        ("14:00", "15:00", "04 14:00:00", "04 15:00:59"),
        ("23:50", "00:10", "04 23:50:00", "05 00:10:59"),
        ("14:00", "10:00", "04 14:00:00", "05 10:00:59"),
        ("2027-01-03", "2027-01-03", "03 00:00:00", "03 23:59:59"),
        ("2026-10-25", "2026-10-25", "25 00:00:00", "25 23:59:59"),  # a day of 25 hours
        ("2027-01-03T04", "2027-01-03T04", "03 04:00:00", "03 04:59:59"),
        ("2027-01-03 04:00:00 UTC", "2027-01-03 04:00:00-02:00", "03 05:00:00", "03 07:00:00"),
        ("12-31 06:00", "01-02 06:00", "31 06:00:00", "02 06:00:59"),
        ("10 min", "now", "05 09:33:30", "05 09:43:30"),
        ("2 h ago", "90", "05 07:43:30", "05 09:42:00"),
        (" ", "", None, None),
    ],
)
def test_a_range_includes_all_of_its_last_minute_or_day(since, until, first, last):
    start, end = parse_range(since, until)

    assert (local(start), local(end)) == (first, last)
    assert (start or 0) <= NOW


@pytest.mark.parametrize("zone", [CENTRAL_EUROPE, "UTC0", "<-03>3", "<+0545>-5:45"], indirect=True)
def test_every_printed_time_is_accepted_and_includes_its_event():
    """The first two times are both 02:30 in Central Europe, before and after the clocks go back."""
    twice = datetime.fromisoformat("2026-10-25 02:30+02:00").timestamp()
    generator = random.Random(1)
    for moment in (twice, twice + 3600, *(NOW - generator.uniform(0, 4e7) for _ in range(100))):
        event = HistoryEvent(1, "lock", "a", "acquired", "", time=moment, clock=generator.choice(["server", "client"]))
        length = generator.choice([5, 100_000])
        bounded = event._replace(time=None, earliest=moment, latest=moment + length)

        for text, latest in ((event.describe_time(), moment), (bounded.describe_time(), moment + length)):
            start, end = parse_range(text, text)
            assert moment - 1 < start <= moment, text
            assert latest <= end < latest + 1, text


@pytest.mark.parametrize(
    "text", ["soon", "20.59", "25:00", "2027-02-30", "09:00 PST", "9:00 pm", "-5m", "1 0m", "9" * 99]
)
def test_other_texts_are_refused(text):
    with pytest.raises(UsageError, match="is not a time"):
        parse_range(text, "")


def test_a_duration_needs_a_unit():
    assert [parse_duration(text) for text in ("30 minutes", "2 min 29 s", "1 Hour", "500ms")] == [1800, 149, 3600, 0.5]
    with pytest.raises(UsageError, match="with a unit"):
        parse_duration("4")
