"""The commands that replace etcdctl, and `coord unlock`.

`cli(*words)` runs `coord` in this process, and returns its exit code, stdout and stderr. The code is 1 if the command
failed, and 2 if it was used incorrectly.
"""

import io
import json
import re
import shlex
from functools import partial

import pytest

import coord
from coord.errors import PermissionDenied, SpaceExceeded
from tests.style.sources import ROOT
from tests.support.cli import run_cli
from tests.support.waiting import until

pytestmark = pytest.mark.slow  # they start many servers


def shell_blocks(page: str, heading: str) -> list[list[str]]:
    """Return the commands in one section of a guide."""
    section = (ROOT / "docs" / page).read_text(encoding="utf-8").partition(f"## {heading}\n")[2].partition("\n#")[0]
    lines = [line for block in re.findall(r"```sh\n(.*?)```", section, re.S) for line in block.splitlines()]
    assert lines
    return [shlex.split(line) for line in lines]


def test_the_guide_on_authentication(fresh_server, capsys, monkeypatch):
    """Runs the commands of the guide, and then the other commands for users and roles."""
    url = fresh_server("--bcrypt-cost=4").endpoint
    cli = partial(run_cli, capsys, "--endpoints", url, "--namespace", "ignored/", "--command-timeout", "30s")

    # The passwords that the commands will ask for, in order.
    monkeypatch.setattr("sys.stdin", io.StringIO("root secret\nshop:secret\r\nchanged\n"))
    for heading in ("Enable authentication", "Add a user for an application"):
        for program, *words in shell_blocks("operations/security.md", heading):
            if program == "export":
                monkeypatch.setenv("ETCDCTL_USER", "root:root secret")
            else:
                assert program == "coord"
                code, _, err = cli(*words)
                assert code == 0
                assert err == ""

    # The application's user may write below its prefix only.
    with coord.connect(url, user="shop", password="shop:secret", timeout=30) as client:
        client.put("shop/apples", "12")
        with pytest.raises(PermissionDenied):
            client.put("other", "12")

    # The first three words are the table's header.
    assert cli("user", "get", "shop", "--detail").out.split()[3:] == ["shop", "readwrite", "prefix", "shop/"]
    assert json.loads(cli("user", "list", "-w", "json").out) == {"users": ["root", "shop"]}

    # The first command reads "changed", the last line of stdin, so the second finds nothing to read.
    assert cli("user", "passwd", "shop", "--interactive=false").code == 0
    assert cli("user", "passwd", "shop").code == 2, "an empty password is refused"

    assert cli("role", "revoke-permission", "shop", "shop/", "--prefix=true").code == 0
    assert "permission denied" in cli("--user", "shop:changed", "--namespace", "", "get", "shop/apples").err

    assert cli("user", "add", "system:node", "--new-user-password", "secret").code == 0
    assert "permission denied" in cli("--user", "system:node", "--password", "secret", "get", "other").err

    for line in ("user revoke-role shop shop", "role delete shop", "user delete shop", "auth disable"):
        code, _, err = cli(*line.split())
        assert code == 0
        assert err == ""


def test_the_guide_on_a_full_quota(fresh_server, capsys):
    """The server is filled until it refuses writes. The commands from the guide must then clear the alarm and make
    room.
    """
    url = fresh_server("--quota-backend-bytes=4000000").endpoint
    cli = partial(run_cli, capsys, "--endpoints", url, "--command-timeout", "30s")
    with coord.connect(url, timeout=30) as client:
        # The condition never holds, so the put is repeated until it raises.
        with pytest.raises(SpaceExceeded):
            until(lambda: not client.put("large", bytes(300_000)), "the quota is reached")
        assert "NOSPACE" in cli("alarm", "list").out

        revision = str(client.status().header.revision)
        for program, *words in shell_blocks("operations/server.md", "Keep the database small"):
            if program != "export" and words != ["status"]:  # status fails while there is an alarm
                assert program == "coord"

                # The guide's example revision is replaced by the real one.
                assert cli(*[revision if word.isdecimal() else word for word in words]).code == 0

        assert json.loads(cli("alarm", "list", "-w", "json").out) == {"alarms": []}
        client.put("large", bytes(300_000))


def test_saving_a_server_that_lacks_the_user_does_not_advise_stale(fresh_server, capsys, tmp_path):
    """That server may have lost its data. It has a quorum, and --stale would only save an empty snapshot."""
    save = ("--endpoints", fresh_server().endpoint, "--command-timeout=1s", "snapshot", "save", f"{tmp_path}/backup.db")
    errors = []

    def names_the_cause() -> bool:  # on a busy machine, the command may time out before the server's response
        errors.append(run_cli(capsys, "--user=root:secret", *save).err)
        return "does not know this user" in errors[-1]

    until(names_the_cause, "the command has heard from the server")
    assert "--stale" not in errors[-1]


def test_doctor_does_not_blame_the_quorum_if_the_server_lacks_the_user(fresh_server):
    with coord.connect(fresh_server().endpoint, user="root", password="secret") as client:

        def checks_that_name_the_cause() -> list[str]:  # as above
            return [finding.check for finding in client.doctor(timeout=1) if "not know this user" in finding.message]

        assert until(checks_that_name_the_cause, "doctor has heard from the server") == ["authentication"]


def test_member_update(fresh_server, capsys):
    url = fresh_server().endpoint
    with coord.connect(url, timeout=30) as client:
        words = ("member", "update", f"{client.members()[0].id:x}", "--peer-urls=http://127.0.0.1:1")
        assert run_cli(capsys, "--endpoints", url, *words).code == 0
        assert client.members()[0].peer_urls == ("http://127.0.0.1:1",)


@pytest.fixture
def cli(capsys, endpoint: str, prefix: bytes):
    """Runs the command on the shared server, and returns its exit code, stdout and stderr."""
    return partial(run_cli, capsys, "--endpoints", endpoint, "--namespace", prefix.decode(), "--command-timeout", "30s")


def test_unlock_shows_the_consequences_and_needs_confirmation(cli, endpoint, prefix):
    """Both locks are on the client's one lease, which `unlock` would revoke, so it names the second lock as well.
    Without --yes, or with the wrong fencing token, it changes nothing.
    """
    with coord.connect(endpoint, namespace=prefix) as client:
        held = client.lock("invoices").acquire()
        _ = client.lock("invoices-2").acquire()

        code, _, err = cli("unlock", "invoices")
        assert code == 2
        assert f"fencing token {held.fence}" in err
        assert "invoices-2/" in err

        assert cli("unlock", "invoices", "--yes", "--fence", str(held.fence + 1)).code == 1
        assert len(client.lock_graph().locks) == 2

        assert cli("unlock", "invoices", "--yes").code == 0
        assert not client.lock_graph().locks


def test_unlock_spares_a_holder_that_arrived_during_the_question(cli, endpoint, prefix, monkeypatch):
    """While the command asks for confirmation, the lock is released and acquired again. The operator agreed to end the
    old holder, so the new one must keep the lock.
    """
    with coord.connect(endpoint, namespace=prefix) as client:
        lock = client.lock("invoices")
        lock.acquire()

        def release_and_reacquire(*_, **__):
            lock.release()
            lock.acquire()

        monkeypatch.setattr("sys.stdin.isatty", lambda: True)
        monkeypatch.setattr("click.confirm", release_and_reacquire)

        code, _, err = cli("unlock", "invoices")
        assert code == 1
        assert "nothing was revoked" in err
        assert lock.locked()


def test_queue_put(cli, endpoint, prefix):
    """With --json the payload is parsed, so "{" is refused and "12" becomes a number. Priority 0 is delivered first."""
    assert cli("queue", "put", "mail", "{", "--json").code == 2
    text_job = cli("queue", "put", "mail", "12").out.strip()
    urgent_json_job = cli("queue", "put", "mail", "12", "--json", "--priority", "0").out.strip()

    with coord.connect(endpoint, namespace=prefix) as client:
        for job_id, item in ((urgent_json_job, 12), (text_job, "12")):
            with client.queue("mail").take(timeout=30) as job:
                assert job.id == job_id
                assert job.item == item


def test_queue_discard(cli, endpoint, prefix):
    """Two puts with one unique key make one job. It is discarded, and the unknown ID beside it makes the
    command fail.
    """
    put = "queue", "put", "mail", "x", "--unique-key", "k"
    assert "--no-rerun" in cli(*put).err
    first, second = (cli(*put, choice).out.strip() for choice in ("--rerun", "--no-rerun"))
    assert first == second
    result = cli("queue", "discard", "mail", first, "unknown")
    assert result.code == 1
    assert result.out == "discarded 1\n"


def test_queue_cancel(cli, endpoint, prefix):
    """The existing job is cancelled and recorded in the history, and the unknown ID beside it makes the
    command fail.
    """
    job_id = cli("queue", "put", "mail", "x").out.strip()
    result = cli("queue", "cancel", "mail", job_id, "unknown")
    assert result.code == 1
    assert result.out == "cancelled 1\n"
    assert f"cancelled job {job_id} of mail" in cli("history", "mail").out


def test_only_raw_output_contains_stored_control_characters(cli, endpoint, prefix):
    """Terminal escape sequences are stored in names, values and authors. Every listing must show them escaped, and only
    the commands that print a bare value may pass them on.
    """
    hostile = "x\x1b]0;title\x07\x9b2J\r\u202e"

    with coord.connect(endpoint, namespace=prefix) as client:
        config = client.config("/app/", author=hostile)
        first = config.update_stored({hostile: hostile}).revision
        config.update_stored({hostile: "plain", "field": hostile})
        client.queue(hostile).put(hostile)
        client.drains(hostile).add(reason=hostile)

        with client.lock(hostile), client.register(hostile, "127.0.0.1:1", metadata={hostile: hostile}, zone=hostile):
            listings = ("services", "list", "locks", "queue list", "drain list", "config history /app/")
            for words in (*listings, "config get /app/", f"config diff /app/ {first}", f"unlock {hostile}"):
                result = cli(*words.split(" "))
                shown = result.out + result.err
                assert r"x\x1b]0;" in shown, words
                assert shown.replace("\n", "").isprintable() is True, words

        assert cli("config", "get", "/app/", "field").out == hostile + "\n"
        assert cli("get", "/app/field", "--print-value-only").out == hostile + "\n"
