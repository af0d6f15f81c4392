"""Keys that were written or deleted by hand do not stop a queue.

`sandbox.server.put` writes directly to the store, below the prefix `ROOT` of the queue "mail". `mail_queue` opens that
queue and puts the given items, and `drain` takes all ready jobs and returns their items. A ready job has the key
"ready/<priority>/<revision>-<id>", with hexadecimal numbers, and its content is at "jobs/<id>".
"""

import pytest

from tests.recipes.queue.helpers import ROOT, drain, mail_queue
from tests.support.direct_backend import Sandbox


def test_foreign_keys_are_skipped(sandbox: Sandbox, caplog: pytest.LogCaptureFixture) -> None:
    """There are malformed keys among the ready, the delayed and the taken jobs. The one real job is still delivered."""
    for key in (b"ready/x", b"ready/64/1-x", b"later/x", b"later/0000000000000001-x", b"taken/job/x"):
        sandbox.server.put(ROOT + key, b"?")

    assert drain(mail_queue(sandbox, 0)) == [0]
    assert "taken/job/x" in caplog.text


def test_content_may_be_missing_or_lack_metadata(sandbox: Sandbox, caplog: pytest.LogCaptureFixture) -> None:
    """The job "gone" has no content, so it is skipped and logged. The content of "plain" does not begin with the usual
    line of metadata, so all of it is delivered as bytes.
    """
    for job in (b"gone", b"plain"):
        sandbox.server.put(ROOT + b"ready/64/0000000000000001-" + job, b"")
    sandbox.server.put(ROOT + b"jobs/plain", b"[1]\nrest")

    assert drain(mail_queue(sandbox, "x")) == [b"[1]\nrest", "x"]
    assert "'gone'" in caplog.text
