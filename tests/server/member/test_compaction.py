"""Automatic compaction: target revisions and times."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from coord._wire.statuses import COMPACTED, NO_LEADER, NO_SPACE, Refused
from coord.server.config.errors import ConfigError
from coord.server.config.server_config import ServerConfig
from coord.server.member.compaction import AutoCompactor, PeriodicPolicy, RevisionPolicy, make_compaction_policy
from coord.server.run.local import configuration
from coord.server.runtime.pending import Pending


class Server:
    """A server with a virtual clock. Its revision starts at 1 and grows by one every ten seconds."""

    def __init__(self, make: Any, period: float) -> None:
        self.now = 0.0
        self.policy = make(period, 0.0, self.revision()) if make is PeriodicPolicy else make(int(period))
        self.proposed: list[tuple[float, int]] = []
        self.answer: Any = None
        self.compactor = AutoCompactor(self.policy, self.revision, self.propose, lambda: self.now)

    def revision(self) -> int:
        return 1 + int(self.now / 10)

    def propose(self, *, compaction: Any) -> Pending[Any]:
        self.proposed.append((self.now, compaction.revision))
        if isinstance(self.answer, Refused) and self.answer.status == NO_LEADER:
            raise self.answer
        pending: Pending[Any] = Pending()
        if self.answer is None:
            pending.resolve(None)
        else:
            pending.fail(self.answer)
        return pending

    def run(self, seconds: float) -> None:
        until = self.now + seconds
        while self.now < until:
            self.now += self.policy.interval_s
            self.compactor.check()


def test_a_period_of_up_to_an_hour_is_also_the_interval() -> None:
    server = Server(PeriodicPolicy, 600)
    server.run(1800)
    assert [round(when) for when, _ in server.proposed] == [600, 1200, 1800]
    assert all(600 <= when - (revision - 1) * 10 <= 670 for when, revision in server.proposed), (
        "one period and one interval"
    )


def test_a_longer_period_is_followed_by_hourly_compactions() -> None:
    server = Server(PeriodicPolicy, 3 * 3600)
    server.run(5 * 3600)
    assert [round(when / 3600) for when, _ in server.proposed] == [3, 4, 5]
    for when, revision in server.proposed:
        assert when - (revision - 1) * 10 == pytest.approx(3 * 3600, abs=400)


def test_a_failed_compaction_is_repeated_at_the_next_check() -> None:
    server = Server(PeriodicPolicy, 600)
    server.answer = Refused(NO_SPACE)
    server.run(720)
    assert len(server.proposed) == 3
    server.answer = Refused(NO_LEADER)
    server.run(60)
    assert len(server.proposed) == 4
    server.answer = Refused(COMPACTED)
    server.run(300)
    assert len(server.proposed) == 5, "another member compacted, which counts as well"


def test_the_revision_policy_keeps_a_number_of_revisions() -> None:
    server = Server(RevisionPolicy, 100)
    server.run(900)
    assert server.proposed == [], "there are not enough revisions yet"
    server.run(600)
    assert server.proposed == [(1200, 21), (1500, 51)]


def test_no_second_compaction_without_new_revisions() -> None:
    policy = RevisionPolicy(10)
    assert policy.target(0, 15) == 5
    policy.completed(0)
    assert policy.target(300, 15) == 0
    assert policy.target(600, 16) == 6


def test_there_is_no_policy_without_a_retention() -> None:
    assert make_compaction_policy("periodic", 0, 0, 1) is None
    assert make_compaction_policy("revision", 0, 0, 1) is None


@pytest.mark.parametrize(
    ("mode", "text", "retention"),
    [("periodic", "0", 0), ("periodic", "1", 3600), ("periodic", "30m", 1800), ("revision", "1000", 1000)],
)
def test_valid_retentions(mode: str, text: str, retention: float) -> None:
    config = ServerConfig(auto_compaction_mode=mode, auto_compaction_retention=text)
    config.validate()
    assert config.retention == retention


@pytest.mark.parametrize(("mode", "text"), [("periodic", "soon"), ("revision", "1h"), ("periodic", "-1h")])
def test_invalid_retentions(mode: str, text: str) -> None:
    with pytest.raises(ConfigError, match="auto-compaction-retention"):
        ServerConfig(auto_compaction_mode=mode, auto_compaction_retention=text).validate()


def test_the_local_server_keeps_the_last_revisions() -> None:
    config = configuration(Path("/somewhere"))
    policy = make_compaction_policy(*config.history, 0, 1)
    assert policy is not None
    assert policy.target(300, 1_000_000) == 900_000
