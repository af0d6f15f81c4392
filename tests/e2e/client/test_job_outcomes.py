"""Waiting for a job and cancelling it, through a change of leader and beside processes of coord 1.2."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

import coord
from coord.errors import JobFailed
from tests.conftest import make_server
from tests.e2e.server.releases import RELEASES, extract
from tests.support.servers import ETCD, leader_of, running_cluster
from tests.support.waiting import PATIENCE, in_thread, retry_until_accepted, until

pytestmark = [pytest.mark.process, pytest.mark.slow]

# CI runs this folder with `--servers=bundled`, so the `server` fixture would never be etcd.
SERVERS = ["bundled", pytest.param(ETCD, marks=pytest.mark.real_etcd)]

OLD_PROGRAM = """
import sys
import coord

assert not hasattr(coord.Queue, "wait")
with coord.connect(sys.argv[1], namespace=sys.argv[2]) as client:
    mail = client.queue("mail", ttl=4)
    print(mail.put("from 1.2"), flush=True)
    client.queue("purged").purge()

    worker = mail.consume(lambda job: job.item == "hung" and print(job.lost.wait(20), flush=True)).start()
    sys.stdin.read()
    worker.stop()
"""


@pytest.mark.parametrize("server_name", SERVERS)
def test_producers_workers_and_purges_of_the_previous_release(server_name: str, prefix: bytes, tmp_path: Path) -> None:
    """A process with coord 1.2, which has no `wait`, puts a job, purges another queue, and runs a worker.

    Its handler blocks on the job "hung" until that is lost, and then prints True. This release must be able to cancel
    that job, and to learn the outcome of all four.
    """
    extract(RELEASES["1.2.0"], tmp_path)
    environment = os.environ | {"PYTHONPATH": str(tmp_path)}

    with make_server(server_name) as server, coord.connect(server.start().endpoint, namespace=prefix) as client:
        mail = client.queue("mail")
        hung, following = mail.put_many(["hung", "following"])
        purged = client.queue("purged").put("x")

        command = [sys.executable, "-c", OLD_PROGRAM, server.endpoint, prefix.decode()]
        pipe = subprocess.PIPE
        with subprocess.Popen(command, cwd=tmp_path, env=environment, stdin=pipe, stdout=pipe, text=True) as old:
            assert old.stdout is not None
            old_id = old.stdout.readline().strip()
            until(mail.in_progress, "the first job runs")
            waiting = in_thread(lambda: mail.wait(old_id))
            until(lambda: client._backend._hub._inboxes, "the last job is watched")

            assert mail.cancel(hung)
            assert old.stdout.readline() == "True\n"
            assert waiting()

        assert mail.wait(following, timeout=0)
        with pytest.raises(JobFailed, match="was cancelled"):
            mail.wait(hung)
        with pytest.raises(JobFailed, match="was discarded"):
            client.queue("purged").wait(purged)


@pytest.mark.parametrize("server_name", SERVERS)
def test_a_wait_survives_a_change_of_leader(server_name: str) -> None:
    """Two threads wait for jobs when the cluster's leader is killed. One job is then completed, the other cancelled."""
    with running_cluster(server_name) as members:
        leader = leader_of(members)
        with coord.connect([member.endpoint for member in members], timeout=PATIENCE) as client:
            mail = client.queue("mail", ttl=60)
            done, cancelled = mail.put_many(["done", "cancelled"])
            waiting_for_done = in_thread(lambda: mail.wait(done))
            waiting_for_cancelled = in_thread(lambda: mail.wait(cancelled))

            # Each wait has two watches.
            until(lambda: len(client._backend._hub._inboxes) >= 4, "both jobs are watched")

            leader.kill()
            retry_until_accepted(lambda: client.put("probe", ""), "there is a new leader")
            mail.take().ack()
            assert mail.cancel(cancelled)

            assert waiting_for_done()
            with pytest.raises(JobFailed, match="was cancelled"):
                waiting_for_cancelled()
