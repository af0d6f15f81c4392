"""`coord mirror` never misses a change, even after failures."""

from __future__ import annotations

import signal

import coord
from coord import ops
from tests.e2e.support.actors import coord as command
from tests.support.servers import running
from tests.support.waiting import in_thread, until


def keys(client: coord.Client, prefix: str) -> dict[bytes, bytes]:
    return {item.key.removeprefix(prefix.encode()): item.value for item in client.scan(prefix)}


def test_it_continues_after_it_was_killed() -> None:
    with (
        running("bundled") as one,
        running("bundled") as other,
        coord.connect(one.endpoint, timeout=20) as source,
        coord.connect(other.endpoint, timeout=20) as copy,
    ):
        words = ("mirror", other.endpoint, "--endpoints", one.endpoint, "--prefix", "/app/", "--dest-prefix", "/copy/")

        def equal() -> bool:
            return keys(source, "/app/") == keys(copy, "/copy/")

        def change(value: str) -> None:
            for number in range(50):
                source.txn().put(f"/app/{number}", value).put("/app/last", value).delete(f"/app/{number + 1}").commit()

        source.put("/elsewhere", "1")
        for first in (0, 100, 200):  # more than fits in one mirror transaction
            source.txn().then(*(ops.put(f"/app/{number}", "old") for number in range(first, first + 100))).commit()
        with command(*words) as mirror:
            until(equal, "the present keys are copied")
            changed = in_thread(lambda: change("1"))
            until(lambda: copy.get("/copy/last"), "the first change is copied")
            mirror.kill()
            changed()
        with command(*words) as mirror:
            until(equal, "the changes that it has missed are copied")
            assert "copying" not in mirror.text
            mirror.kill()

        change("2")
        source.delete("/app/200")
        source.compact(source.put("/app/last", "compacted").header.revision)
        with command(*words) as mirror:
            mirror.wait_for("was compacted")
            until(equal, "all keys are compared")
            assert copy.get("/elsewhere") is None
            other.crash()
            change("3")
            until(equal, "it continues after a restart of the destination")
            other.kill()
            other.lose_data()
            other.start()
            change("4")
            with coord.connect(other.endpoint, timeout=20) as empty:
                until(
                    lambda: keys(source, "/app/") == keys(empty, "/copy/"), "a destination that lost its data is filled"
                )
            mirror.signal(signal.SIGTERM)
            assert mirror.end() == 128 + signal.SIGTERM, mirror.text
            assert "Traceback" not in mirror.text


def test_each_cluster_has_its_own_user_and_limit() -> None:
    with (
        running("bundled", flags=["--bcrypt-cost=4"]) as one,
        running("bundled", flags=["--bcrypt-cost=4", "--max-txn-ops=3"]) as other,
        coord.connect(one.endpoint, user="root", password="one") as source,
        coord.connect(other.endpoint, user="root", password="other") as copy,
    ):
        for client, password in ((source, "one"), (copy, "other")):
            client.auth.add_user("root", password)
            client.auth.grant_role("root", "root")
            client.auth.enable()
        revision = source.put("/app/earlier", "x").revision + 1
        source.txn().then(*(ops.put(f"/app/{name}", "x") for name in ("", *"abcde"))).commit()
        words = ["mirror", other.endpoint, f"--endpoints={one.endpoint}", "--user=root:one", "--dest-user=root:other"]
        with command(*words, "--prefix=/app/", "--no-dest-prefix", "--max-txn-ops=3", f"--rev={revision}") as mirror:
            mirror.wait_for("skipping '/app/'")
            until(lambda: copy.get("e"), "the last key is copied")
        assert [key for key in keys(copy, "") if not key.startswith(b"coord/")] == [b"a", b"b", b"c", b"d", b"e"]


def test_it_deletes_nothing_if_the_source_has_lost_data() -> None:
    with running("bundled") as one, running("bundled") as other, coord.connect(other.endpoint) as copy:
        with coord.connect(one.endpoint) as source:
            source.put("key", "x")
        with command("mirror", other.endpoint, "--endpoints", one.endpoint):
            until(lambda: copy.get("key"), "the key is copied")
        one.kill()
        one.lose_data()
        one.start()
        with command("mirror", other.endpoint, "--endpoints", one.endpoint) as mirror:
            assert (mirror.end(), "the source has lost data" in mirror.text) == (1, True)
        assert copy.get("key") is not None
