"""Detecting a cluster that was replaced or restored.

`see_response(detector, revision)` shows the detector the header of a response: by default a linearizable one, from
cluster 1 in term 2. It raises `ClusterReset` if the detector concludes that the history was lost (a "loss").

`detector.mark` is (number of resets, latest revision, latest term). A response is compared with the mark from when its
request was sent, which is the current one unless `sent` is given.
"""

import threading

import pytest

from coord._client.connection.cluster_reset import Mark, ResetDetector
from coord.errors import ClusterReset


def see_response(
    detector: ResetDetector,
    revision: int,
    *,
    sent: Mark | None = None,
    cluster: int = 1,
    term: int = 2,
    linearizable: bool = True,
) -> None:
    """Show the detector a response. `sent` is its mark when the request was sent: (resets, revision, term)."""
    detector.seen(sent or detector.mark, cluster_id=cluster, revision=revision, term=term, linearizable=linearizable)


def resets(detector: ResetDetector) -> int:
    count, _revision, _term = detector.mark
    return count


def latest_revision(detector: ResetDetector) -> int:
    _count, revision, _term = detector.mark
    return revision


def test_a_lower_revision_is_reported_once() -> None:
    detector = ResetDetector()
    see_response(detector, revision=9)

    with pytest.raises(ClusterReset) as caught:
        see_response(detector, revision=3)
    assert caught.value.revision == 3
    assert caught.value.seen_revision == 9
    assert detector.mark == (1, 3, 2)

    # Neither the same revision nor a later one raises again.
    see_response(detector, revision=3)
    see_response(detector, revision=4)


def test_a_lower_term_is_a_reset() -> None:
    """Same cluster ID, higher revision: a server that restarted on an empty disk and has since been written to."""
    detector = ResetDetector()
    see_response(detector, revision=9, term=7)
    with pytest.raises(ClusterReset, match="term 2"):
        see_response(detector, revision=50, term=2)


def test_another_cluster_id_is_a_reset() -> None:
    detector = ResetDetector()
    see_response(detector, revision=9)

    with pytest.raises(ClusterReset, match="another cluster") as caught:
        see_response(detector, revision=100, cluster=2, linearizable=False)
    assert caught.value.cluster_id == 2
    assert caught.value.expected_cluster_id == 1

    # Cluster 2 is now the expected one, so this does not raise.
    see_response(detector, revision=5, cluster=2)


def test_serializable_responses_may_be_old() -> None:
    """A serializable response may come from a member that lags. It neither raises nor changes the latest revision."""
    detector = ResetDetector()
    see_response(detector, revision=9)

    see_response(detector, revision=3, linearizable=False)
    see_response(detector, revision=0, cluster=0, term=0, linearizable=False)
    assert latest_revision(detector) == 9

    see_response(detector, revision=20, linearizable=False)
    assert latest_revision(detector) == 9


def test_concurrent_responses_arrive_in_any_order() -> None:
    """Three requests are sent at revision 5. A response at 6 may arrive after one at 9; only one below 5 is a reset."""
    detector = ResetDetector()
    see_response(detector, revision=5)

    mark_when_sent = detector.mark
    see_response(detector, revision=9, sent=mark_when_sent)
    see_response(detector, revision=6, sent=mark_when_sent)
    assert latest_revision(detector) == 9

    with pytest.raises(ClusterReset):
        see_response(detector, revision=4, sent=mark_when_sent)


def test_a_loss_is_reported_once_to_requests_sent_before_it() -> None:
    """Two requests are in flight when the cluster is replaced. Only the first response raises."""
    detector = ResetDetector()
    see_response(detector, revision=9)
    mark_when_sent = detector.mark

    with pytest.raises(ClusterReset):
        see_response(detector, revision=1, sent=mark_when_sent, cluster=2)

    see_response(detector, revision=1, sent=mark_when_sent, cluster=2)
    see_response(detector, revision=2, cluster=2)
    assert resets(detector) == 1


def test_many_threads_report_a_loss_once() -> None:
    """Eight threads see the revision fall from 9 to 1 together. One of them raises, and the listener is called once."""
    detector = ResetDetector()
    see_response(detector, revision=9)
    mark_when_sent = detector.mark
    reported: list[ClusterReset] = []
    detector.on_lost(reported.append)
    raised = []
    start = threading.Barrier(8)

    def see_late_response() -> None:
        start.wait()
        try:
            see_response(detector, revision=1, sent=mark_when_sent)
        except ClusterReset as error:
            raised.append(error)

    threads = [threading.Thread(target=see_late_response) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    assert len(raised) == len(reported) == 1


def test_listeners() -> None:
    """`reset` is how a watch reports a loss. It notifies a listener until that is removed, which may be done twice."""
    detector = ResetDetector()
    reported: list[ClusterReset] = []
    remove_listener = detector.on_lost(reported.append)
    see_response(detector, revision=9)

    detector.reset(ClusterReset("a watch is ahead of its server"))
    assert [str(error) for error in reported] == ["a watch is ahead of its server"]

    # The reset has discarded revision 9, so a lower one does not raise.
    see_response(detector, revision=1)

    remove_listener()
    remove_listener()
    detector.reset(ClusterReset("again"))
    assert len(reported) == 1
    assert resets(detector) == 2
