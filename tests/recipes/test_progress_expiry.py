"""When the progress of a job is deleted.

Workers delete expired keys whenever they begin a part, so `wait(minutes)` runs another job every ten minutes. It moves
only the wall clock, and so no lease expires.
"""

import secrets

import pytest

from coord.ops import Get
from coord.recipes._blocking.progress import Progress
from coord.recipes.progress import PartState
from coord.recipes.progress_expiry import BATCH, INDEX
from tests.recipes.crashes import crash
from tests.support.direct_backend import Sandbox

DAY = 24 * 60


class Site:
    def __init__(self):
        self.sandbox = Sandbox()
        self.client = self.sandbox.client()
        self.now = 1e9

    def job(self, part=None):
        """Without a name, the part gets a new one."""
        return Progress(self.client, "import", total=10, part=part or secrets.token_hex(8))

    def wait(self, minutes, step=10):
        for _ in range(minutes // step):
            self.now += 60 * step
            Progress(self.client, f"other-{self.now}", part="all").begin().finish()

    def parts(self):
        return {part.name: part.state for part in self.job().status().parts}

    def stored(self):
        items = self.sandbox.server.range(Get(b"coord/", b"coord0")).items
        return [item.key for item in items if b"import" in item.key + item.value]


@pytest.fixture
def site(monkeypatch):
    site = Site()
    monkeypatch.setattr("time.time", lambda: site.now)
    return site


def test_a_job_keeps_its_ended_parts_until_an_hour_after_the_last(site):
    with site.job("slow"):
        site.job("bad").begin().fail("corrupt")
        site.wait(5 * 60)

    site.wait(50)
    assert site.parts() == {"bad": PartState.FAILED, "slow": PartState.FINISHED}
    site.wait(20)
    assert site.parts() == {}
    site.wait(DAY, step=60)
    assert site.stored() == []


@pytest.mark.parametrize("minutes", [0, 50, 110, 170])
def test_a_job_is_kept_for_an_hour_after_a_crash_however_long_the_part_has_run(site, minutes):
    site.job("good").begin().finish()
    crash(site.sandbox, "import", "crashed", before=lambda: site.wait(minutes))

    site.wait(60)
    assert site.parts() == {"crashed": PartState.VANISHED, "good": PartState.FINISHED}
    site.wait(100)
    assert site.parts() == {}
    site.wait(DAY, step=60)
    assert site.stored() == []


def test_a_retry_after_an_idle_hour_keeps_the_job(site):
    site.job("bad").begin().fail("corrupt")
    crash(site.sandbox, "import", "crashed")
    site.wait(90)

    with site.job("crashed"):
        site.wait(120)
    assert site.parts() == {"bad": PartState.FAILED, "crashed": PartState.FINISHED}


@pytest.mark.parametrize("outcome", [PartState.FINISHED, PartState.FAILED, PartState.VANISHED])
def test_a_retry_outlasts_an_earlier_attempt_that_ends_after_it(site, outcome):
    with site.job("slow"):
        stalled = site.job("retried").begin()
        if outcome is PartState.FINISHED:
            site.job("retried").begin().finish()
            stalled.fail("lost its lock")
        elif outcome is PartState.FAILED:
            site.job("retried").begin().fail("corrupt")
            stalled.finish()
        else:
            crash(site.sandbox, "import", "retried")
            stalled.finish()

        assert site.parts()["retried"] is outcome
        site.wait(5 * 60)
        assert site.parts()["retried"] is outcome


def test_the_first_part_of_the_next_night_deletes_a_large_job(site):
    for _ in range(3 * BATCH):
        site.job().begin().finish()

    site.now += DAY * 60
    site.client.requests.clear()
    with site.job("first"):
        assert len(site.client.requests) == 4, "expected two reads, a cleanup and the write of the start"
        assert site.parts() == {"first": PartState.RUNNING}


@pytest.mark.parametrize(("part", "limit"), [("same", 3), (None, 7 * 24 * 2 + 4)])
def test_a_name_that_is_used_forever_does_not_grow(site, part, limit):
    """It runs twice an hour. A part replaces its earlier attempts, and one with a new name is kept for a week."""
    for _ in range(9 * 24 * 2):
        site.now += 1800
        site.job(part).begin().finish()

    assert limit - 8 <= len(site.sandbox.server.keys(b"coord/progress/import/")) <= limit + 8


def test_an_entry_cannot_delete_a_key_of_the_application(site):
    site.sandbox.server.put(INDEX + b"0", b"precious")
    site.sandbox.server.put(b"precious", b"x")
    site.wait(120)
    assert site.sandbox.server.keys(b"precious")
