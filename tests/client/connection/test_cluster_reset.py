"""Detecting a cluster that was replaced or restored."""

from __future__ import annotations

import threading

import pytest

from coord._client.connection.cluster_reset import Mark, ResetDetector
from coord.errors import ClusterReset


def answer(
    history: ResetDetector,
    revision: int,
    *,
    sent: Mark | None = None,
    cluster: int = 1,
    term: int = 2,
    linear: bool = True,
) -> None:
    history.seen(sent or history.mark, cluster_id=cluster, revision=revision, term=term, linearizable=linear)


def test_a_lower_revision_is_reported_once() -> None:
    history = ResetDetector()
    answer(history, 9)
    with pytest.raises(ClusterReset) as caught:
        answer(history, 3)
    assert (caught.value.revision, caught.value.seen_revision) == (3, 9)
    assert history.mark == (1, 3, 2)
    answer(history, 3)
    answer(history, 4)


def test_a_lower_term() -> None:
    """Same cluster ID, higher revision: a server that restarted on an empty disk and has since been written to."""
    history = ResetDetector()
    answer(history, 9, term=7)
    with pytest.raises(ClusterReset, match="term 2"):
        answer(history, 50, term=2)


def test_another_cluster() -> None:
    history = ResetDetector()
    answer(history, 9)
    with pytest.raises(ClusterReset, match="another cluster") as caught:
        answer(history, 100, cluster=2, linear=False)
    assert (caught.value.cluster_id, caught.value.expected_cluster_id) == (2, 1)
    answer(history, 5, cluster=2)


def test_serializable_responses_may_be_old() -> None:
    history = ResetDetector()
    answer(history, 9)
    answer(history, 3, linear=False)
    answer(history, 0, cluster=0, term=0, linear=False)
    assert history.mark[1] == 9
    answer(history, 20, linear=False)
    assert history.mark[1] == 9


def test_concurrent_responses_arrive_in_any_order() -> None:
    history = ResetDetector()
    answer(history, 5)
    early = history.mark
    answer(history, 9, sent=early)
    answer(history, 6, sent=early)
    assert history.mark[1] == 9
    with pytest.raises(ClusterReset):
        answer(history, 4, sent=early)


def test_a_loss_is_reported_once_to_requests_sent_before_it() -> None:
    history = ResetDetector()
    answer(history, 9)
    early = history.mark
    with pytest.raises(ClusterReset):
        answer(history, 1, sent=early, cluster=2)
    answer(history, 1, sent=early, cluster=2)
    answer(history, 2, cluster=2)
    assert history.mark[0] == 1


def test_many_threads_report_a_loss_once() -> None:
    history = ResetDetector()
    answer(history, 9)
    early = history.mark
    reported: list[ClusterReset] = []
    history.on_lost(reported.append)
    raised = []
    start = threading.Barrier(8)

    def late() -> None:
        start.wait()
        try:
            answer(history, 1, sent=early)
        except ClusterReset as error:
            raised.append(error)

    threads = [threading.Thread(target=late) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(raised) == len(reported) == 1


def test_listeners() -> None:
    history = ResetDetector()
    reported: list[ClusterReset] = []
    forget = history.on_lost(reported.append)
    answer(history, 9)
    history.reset(ClusterReset("a watch is ahead of its server"))
    assert [str(each) for each in reported] == ["a watch is ahead of its server"]
    answer(history, 1)
    forget()
    forget()
    history.reset(ClusterReset("again"))
    assert len(reported) == 1
    assert history.mark[0] == 2
