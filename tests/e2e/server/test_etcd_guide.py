"""The guides to setting up and repairing an etcd cluster, as written, and the wrong turns that they warn of.

`guide(heading)` returns commands of the setup, and `site.run` runs them; `etcd_site` says what it substitutes.
`old` is a client of the local server, without a namespace.
"""

import re
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

import coord
from coord.errors import RequestRefused
from tests.e2e.server.etcd_site import ADDRESSES, PATIENCE, Site, guide
from tests.e2e.support.busy_application import BusyApplication
from tests.e2e.support.endpoints import using_the_first_endpoint
from tests.e2e.support.guides import HIGHEST_ID, Procedure, code_blocks, finish_command
from tests.support.waiting import retry_until_response, until

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.real_etcd, pytest.mark.timeout(600)]

INIT = guide("1. Create the keys and the configuration")
RETIRE = code_blocks("local-server.md", "Retire it")[0]
ADD_USER, FINISH, DOCTOR, *_ = map(str.strip, code_blocks("etcd.md", "7. Connect the applications"))

STATUS = code_blocks("repair-etcd.md", "Repair an etcd cluster")[0]
WITHDRAW = code_blocks("security.md", "Withdraw access")[0]


@pytest.fixture
def site() -> Iterator[Site]:
    # Not `tmp_path`, which can be too long for the path of a socket.
    with tempfile.TemporaryDirectory() as home, ExitStack() as stack:
        yield Site(Path(home), stack)


@pytest.fixture
def old(site: Site, monkeypatch: pytest.MonkeyPatch) -> Iterator[coord.Client]:
    monkeypatch.setenv("COORD_LOCAL", "1")
    monkeypatch.setenv("COORD_LOCAL_DIR", site.environment["COORD_LOCAL_DIR"])
    with coord.connect(timeout=PATIENCE) as client:
        yield client
    if (site.home / "local").is_dir():
        site.run("coord local stop")


def use_recipes(client: coord.Client) -> None:
    for level in ("info", "debug"):
        client.config("app/").update_stored({"level": level})

    mail = client.queue("mail")
    mail.put("dead")
    with mail.take() as job:
        job.nack(reason="invalid address", retry=False)
    mail.put("waiting")
    mail.put("delayed", delay="5h")

    client.counter("orders").add(100)
    client.once("backfill")(lambda: "first")()
    client.topic("news").publish("hello")

    cleanup = client.every("1s", name="cleanup")(lambda: None).start()
    until(lambda: client.periodic_job("cleanup").status().runs, "the job has run", PATIENCE)
    cleanup.stop()


def state(client: coord.Client) -> dict[str, object]:
    """Return what `use_recipes` has stored, as an application sees it."""
    with client.config("app/") as config, client.topic("news").subscribe(from_revision=0) as news:
        return {
            "level": config.current["level"],
            "changes": config.history(),
            "jobs": client.queue("mail").depth(),
            "dead jobs": client.queue("mail").dead(),
            "orders": client.counter("orders").get(),
            "backfill": client.once("backfill")(lambda: "again")(),
            "runs": client.periodic_job("cleanup").status().runs,
            "news": news.receive(timeout=PATIENCE),
        }


def take_turns(site: Site, names: str) -> list[int]:
    """Acquire a lock through each member, check that it excludes the others' clients, and return the tokens."""
    tokens = []
    with ExitStack() as stack:
        clients = [stack.enter_context(site.connect("shop", name)) for name in names]
        for client in clients:
            with client.lock("stock", ttl=60) as held:
                tokens.append(held.fence)
                assert not any(can_lock(other) for other in clients if other is not client)
    return tokens


def can_lock(client: coord.Client) -> bool:
    return bool(retry_until_response(lambda: client.lock("stock", ttl=60).acquire(timeout=0)))


def errors(client: coord.Client) -> list[str]:
    return [finding.message for finding in client.doctor(timeout=PATIENCE) if finding.severity == "error"]


def move_the_data(site: Site) -> None:
    """Follow steps 3 to 6 of the setup."""
    commands = site.prepare_restore()
    site.install("abc")
    for command in commands.values():
        site.run(command)
    site.start("abc")


def begin_a_restore(site: Site, names: str) -> Procedure:
    steps = Procedure("repair-etcd.md", "Rebuild the cluster")
    _save, _copy_database, compare, _choose_survivor = (steps.take("Choose the snapshot") for _ in range(4))
    assert "KEYS" in site.run(compare.splitlines()[0])
    site.kill(names)
    return steps


def rebuild(
    site: Site, steps: Procedure, names: str, *, lost: str = "", new: str = "", compose: bool = False, options: str = ""
) -> str:
    """Follow a repair from the stopped members `names` to their start. Return the names of the new cluster."""
    set_aside = steps.take("Stop all members")
    for name in names:
        site.run(set_aside, name)

    refused = site.attempt(site.check_before_start(), names[0])
    assert refused.returncode != 0
    assert "/var/lib/coord/data" in refused.stderr

    remove, add = steps.take("Replace the lost hosts").splitlines()
    if lost:
        site.run(remove.replace("prod c", f"prod {lost}") + " --command-timeout=0.1")
        site.run(add.replace("d=d", f"{new}={new}"))
        names = names.replace(lost, new)

    etcdutl = site.prepare_restore(f"{steps.take('Prepare the restore')} {options}")
    install = steps.take("Restore the data")
    for name in names:
        site.run(install, name)
        assert "restored snapshot" in site.run(f"{etcdutl[name]} 2>&1")

    site.start(names, compose=compose, step=steps.take("Start the members"))
    return names


def finish_the_repair(site: Site, steps: Procedure, token: int, counter: str = "--counter orders") -> None:
    """Follow the steps after `rebuild`. `token` is the highest so far, and `counter` the option that names "orders"."""
    site.run(finish_command(steps.take("Finish the restore"), token=token, counter=counter))
    with site.connect("shop") as shop:
        assert shop.counter("orders").get() == HIGHEST_ID

    doctor = site.attempt(steps.take_last())
    assert doctor.returncode in (0, 3), doctor  # 3 means only warnings


def check_the_advice_for_a_missing_user(site: Site) -> None:
    """The data lacks the application's user, as a backup from before `add-user` does."""
    with site.connect("root") as root:
        root.auth.delete_user("shop")

    refused = site.attempt(FINISH)
    assert refused.returncode == 1
    [add_user] = re.findall(r"shop cannot log in.*`(.*)`", refused.stderr)
    site.run(add_user)


def connect_the_application(site: Site, token: int) -> None:
    """Follow step 7. `doctor` finds the dead job, and nothing wrong with the cluster."""
    site.run(ADD_USER)
    site.run(finish_command(FINISH, token=token))
    report = site.attempt(DOCTOR).stdout
    assert "dead job" in report
    assert "error:" not in report


def leader_name(client: coord.Client) -> str:
    address = retry_until_response(client.leader)
    return next(name for name in ADDRESSES if ADDRESSES[name] == address)


def replace_the_leader(site: Site) -> str:
    """Kill the leader, and put the member d in its place. Return the names of the members."""
    with site.connect("root") as root:
        leader = leader_name(root)
    site.kill(leader)

    survivors = "abc".replace(leader, "")
    with site.connect("root", survivors) as root:
        until(lambda: leader_name(root) != leader, "another member leads", PATIENCE)

    steps = Procedure("repair-etcd.md", "Replace a member")
    site.run(steps.take("Stop the old member"), leader)

    remove, add = steps.take("Remove it").replace("prod c", f"prod {leader}").splitlines()
    # This waits for the dead member until its timeout. etcd adds no member in its first five seconds anyway.
    until(lambda: site.attempt(f"{remove} --command-timeout=5").returncode == 0, "it is removed", PATIENCE)
    [member_add] = re.findall(r"coord .* member add .*", site.run(add))

    adding = site.spawn(member_add)
    adding.wait_for("waiting until it has caught up", PATIENCE)
    assert "finish with: coord member promote" in adding.text
    check_promotion_through_a_follower(site, survivors)

    with site.connect("root", survivors) as root:
        assert any("coord member promote" in finding.advice for finding in root.doctor(timeout=PATIENCE))

    site.start("d", step=steps.take("Start the new member"))
    assert adding.wait_for_exit(PATIENCE) == 0, adding.text
    assert site.run(steps.take_last()).count(" voter ") == 2
    return survivors + "d"


def check_promotion_through_a_follower(site: Site, voters: str) -> None:
    """Only the leader can tell that the learner has not caught up. Through a follower, the request would time out."""
    with site.connect("root", voters) as root:
        leader = leader_name(root)

    follower = voters.replace(leader, "")
    with using_the_first_endpoint(), site.connect("root", follower + leader) as root:
        [learner] = [member for member in root.members() if member.learner]
        with pytest.raises(RequestRefused, match="in sync"):
            root.maintenance.promote_member(learner.id)


def test_an_application_moves_to_etcd_and_survives_its_failures(site: Site, old: coord.Client) -> None:
    use_recipes(old)
    before = state(old)
    with old.lock("stock") as held:
        tokens = [held.fence]
    old.close()

    site.run(INIT)
    site.run(RETIRE)
    forgotten = site.attempt("coord lock stock -- true")
    assert forgotten.returncode != 0
    assert "the local server is disabled" in forgotten.stderr
    assert "set COORD_ENDPOINTS" in forgotten.stderr

    move_the_data(site)
    hidden = site.attempt(ADD_USER.replace("--all-keys", "--prefix shop/"))
    assert hidden.returncode == 2
    assert "use --all-keys" in hidden.stderr

    connect_the_application(site, held.fence)
    with site.connect("shop") as shop:
        assert state(shop) == before
    tokens += take_turns(site, "abc")

    names = replace_the_leader(site)
    assert "/etc/coord-backup" in site.run("coord cluster renew prod")
    site.run(guide("8. Schedule backups"))
    _daily, hourly = site.back_up()
    shutil.copy(hourly, site.home / "backup.db")
    tokens += take_turns(site, names)

    steps = begin_a_restore(site, names)
    rebuild(site, steps, names)
    tokens += take_turns(site, names)

    # The same backup is restored again.
    steps = begin_a_restore(site, names)
    names = rebuild(site, steps, names, lost="d", new="e", compose=True)
    check_the_advice_for_a_missing_user(site)
    finish_the_repair(site, steps, max(tokens))
    tokens += take_turns(site, names)
    assert tokens == sorted(set(tokens))

    with site.connect("shop") as shop:
        assert state(shop) == before | {"orders": HIGHEST_ID}
        with shop.queue("mail").take(timeout=PATIENCE) as job:
            assert job.text == "waiting"


def check_the_advice_of_a_survivor(site: Site, name: str) -> None:
    with site.connect("root", name) as root:
        until(lambda: not root.status().leader, "the survivor has lost its leader", PATIENCE)

    folder = "prod/root"
    tls = f"--cacert {folder}/ca.crt --cert {folder}/tls.crt --key {folder}/tls.key"
    advice = site.attempt(f"coord --endpoints https://{ADDRESSES[name]} {tls} status").stderr
    assert "snapshot save --stale survivor.db" in advice
    assert "coord recover" not in advice

    status = site.attempt(f"{STATUS.strip()} --command-timeout=10").stdout  # each lost member takes this long
    responding = [row for row in status.splitlines() if " 3.7." in row]  # only these rows have a version
    assert len(responding) == 1, status
    assert ADDRESSES[name] in responding[0]


@pytest.mark.parametrize("survivor", ["running", "stopped"])
def test_a_lost_majority_costs_no_write_that_the_survivor_has_applied(site: Site, survivor: str) -> None:
    """The members b and c are lost after a backup and further writes. b's host is rebuilt, and d replaces c."""
    site.run(INIT)
    site.install("abc")
    site.start("abc")
    site.run(ADD_USER)

    site.run(guide("8. Schedule backups"))
    _daily, hourly = site.back_up()
    shutil.copy(hourly, site.home / "backup.db")

    tokens = take_turns(site, "abc")
    written = {f"orders/{number}": "paid" for number in range(20)}
    with site.connect("shop", "a") as shop:  # a member responds once it has applied the write
        for key, value in written.items():
            shop.put(key, value)

    site.kill("bc")

    steps = Procedure("repair-etcd.md", "Rebuild the cluster")
    save, copy_database, compare, choose_survivor = (steps.take("Choose the snapshot") for _ in range(4))
    if survivor == "running":
        check_the_advice_of_a_survivor(site, "a")
        site.run(f"{save} --command-timeout=10")  # each lost member takes this long
        site.stop("a")
    else:
        site.stop("a")
        site.run(copy_database, "a")

    compared = site.run(compare)
    backup_revision, survivor_revision = map(int, re.findall(r"^[0-9a-f]+ +(\d+) ", compared, re.M))
    assert survivor_revision >= backup_revision + len(written)

    site.run(choose_survivor)
    rebuild(site, steps, "abc", lost="c", new="d", options="--skip-hash-check" if survivor == "stopped" else "")
    finish_the_repair(site, steps, max(tokens), counter="--new-counter '' orders")

    with site.connect("shop") as shop:
        assert {item.key.decode(): item.text for item in shop.range("orders/", prefix=True).items} == written
    tokens += take_turns(site, "abd")
    assert tokens == sorted(set(tokens))


def test_the_rehearsal_runs_on_a_copy(site: Site, old: coord.Client) -> None:
    old.put("apples", "12")
    rehearse = re.sub(r"(\w)=127.0.0.1:\d+", r"\1=\1.example.com", guide("Rehearse on one machine"))
    read = "COORD_ENDPOINTS=file://$PWD/prod/shop coord get apples"

    printed = site.run("\n".join(["trap 'kill -9 $(cat *.pid); wait' EXIT", rehearse, ADD_USER, read]))
    assert printed.split()[-1] == "12"


def prepare_wrongly(site: Site) -> dict[str, str]:
    """Install the members before the restore is prepared, so that they can start without data. Return its commands."""
    with coord.connect("memory://") as client:
        client.put("apples", "12")
        client.maintenance.snapshot(site.home / "backup.db")

    site.run(INIT)
    site.install("abc")
    return site.prepare_restore()


def test_members_that_are_clusters_of_their_own_are_reported(site: Site) -> None:
    for command in prepare_wrongly(site).values():
        site.run(re.sub(r"--(name|initial-)\S+", "", command))
    site.start("abc")

    with site.connect("root") as root:
        [error] = errors(root)
    assert "the same member ID" in error

    assert "the same member ID" in site.attempt(FINISH).stdout
    assert "a cluster of its own" in site.attempt(ADD_USER).stderr
    assert not (site.home / "prod/shop").exists()


def test_a_member_that_was_not_restored_is_reported_without_harm(site: Site) -> None:
    """Without a new token, the empty member c takes the others for its own cluster."""
    commands = prepare_wrongly(site)
    for name in "ab":
        site.run(re.sub(r"--initial-cluster-token\S+", "", commands[name]))
    site.start("abc")

    with using_the_first_endpoint(), site.connect("root") as root, root.lock("stock", ttl=60) as held:
        [error] = errors(root)
        held.put("apples", "11")
    assert f"different data: {ADDRESSES['c']} " in error


def test_a_restore_of_an_older_snapshot_is_refused(site: Site) -> None:
    """The operator gives etcdutl an earlier file. All members agree, so `doctor` cannot tell."""
    with coord.connect("memory://") as client:
        for file in ("older.db", "backup.db"):
            client.put("saved in", file)
            client.maintenance.snapshot(site.home / file)

    site.run(INIT)
    for command in site.prepare_restore().values():
        site.run(re.sub(r"restore-\w+\.db", "older.db", command))
    site.install("abc")
    site.start("abc")

    assert "from an older snapshot" in site.attempt(FINISH).stderr
    assert "from an older snapshot" in site.attempt(f"{ADD_USER} --yes").stderr
    assert not (site.home / "prod/shop").exists()


def test_a_busy_application_on_a_new_cluster_works_through_routine_upkeep(site: Site) -> None:
    """It has a certificate and no password, and is connected to the member that is replaced."""
    site.run(INIT)
    site.install("abc")
    site.start("abc")

    # Nothing else would tell an operator who has skipped the restore.
    added = site.attempt(ADD_USER)
    assert added.returncode == 0
    assert "the cluster is empty" in added.stderr

    with ExitStack() as stack:
        client = stack.enter_context(site.connect("shop"))
        observer = stack.enter_context(site.connect("shop"))
        application = BusyApplication(client, observer, stack)
        application.check_works()

        site.run(ADD_USER.replace("shop", "billing"))
        site.run(WITHDRAW.replace("shop", "billing"))
        application.check_works()

        in_use = client.range("plan").header.member_id
        [name] = [member.name for member in client.members() if member.id == in_use]
        replace_a_running_member(site, name)
        application.check_works()


def replace_a_running_member(site: Site, name: str) -> None:
    """Put d in its place. It is stopped only after its removal, which is the harder order for its clients."""
    steps = Procedure("repair-etcd.md", "Replace a member")
    stop = steps.take("Stop the old member")
    remove, add = steps.take("Remove it").replace("prod c", f"prod {name}").splitlines()

    # etcd refuses to change its members in their first five seconds.
    until(lambda: site.attempt(remove).returncode == 0, "it is removed", PATIENCE)
    site.wait_for_exit(name)
    site.run(stop, name)
    with site.connect("root") as root:
        root.get("elected")  # the removed member may have been the leader

    [member_add] = re.findall(r"coord .* member add .*", site.run(add))
    adding = site.spawn(member_add)
    adding.wait_for("waiting until it has caught up", PATIENCE)
    site.start("d", step=steps.take("Start the new member"))
    assert adding.wait_for_exit(PATIENCE) == 0, adding.text
