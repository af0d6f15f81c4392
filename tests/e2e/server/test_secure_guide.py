"""The commands of the guides to a secure cluster, as written, on hosts in network namespaces.

`site.run` runs shell commands on the operator's host and asserts that they succeed. `guide_command(words)` is the
guides' block of commands that contains these words. Members are named by letters, so "abc" means three of them. The
application "shop" holds a lock and keeps writing, which `check_lock_is_held` asserts.
"""

import re
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.support.containers import Container, Host
from tests.e2e.support.guides import HIGHEST_ID, Procedure, code_blocks, finish_command
from tests.e2e.support.revocation import request_version, revoke_a_certificate
from tests.support.documents import ROOT
from tests.support.waiting import until

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.timeout(600)]

PATIENCE = 90
USER = 1000
QUOTA = 3_000_000_000
GUIDES = "".join((ROOT / f"docs/{name}.md").read_text() for name in ("manual/production", "operations/security"))
MOVE_ASIDE = code_blocks("server.md", "Replace a member")[0]

APPLICATION = """
import itertools, time
import coord

coord.configure(timeout=60)
with coord.election("scheduler").campaign("one"), coord.register("orders", "127.0.0.1:1"):
    coord.config("app/").update_stored({"level": "debug"})
    with coord.config("app/") as config, coord.discover("orders") as orders:
        print("uses:", coord.election("scheduler").leader().value, orders.pick().address, config.current["level"])
with coord.lock("stock", ttl=30) as held:
    for count in itertools.count():
        try:
            held.put("apples", str(count))
        except coord.OutcomeUnknown:
            continue
        print("wrote", flush=True)
        time.sleep(0.02)
"""

FIRST_DAY = """
import coord

with coord.connect(timeout=60) as client:
    client.counter("visits").add(1)
    client.config("app/").update_stored({"currency": "EUR"})
"""

VISITOR = """
import contextlib, sys
import coord

folder, names = sys.argv[1:]
tls = coord.Tls(*(f"{folder}/{file}" for file in ("ca.crt", "tls.crt", "tls.key")))
with contextlib.ExitStack() as stack:
    guards = []
    for url in (f"file://{folder}", *(f"https://{name}.example.com:2379" for name in names)):
        client = stack.enter_context(coord.connect(url, tls=tls, timeout=60))
        client.get("connected")
        guards.append(client.lock("till", ttl=60).acquire(timeout=0 if guards else 60))
    visits = client.counter("visits").add(1)
    with client.config("app/") as config:
        print(config.current["currency"], "visits:", visits, "holders:", sum(map(bool, guards)))
    guards[0].release()
    client.get("applied")  # the last member now has all writes, so it can be the survivor
"""

INTRUDER = """
import sys
import coord

def watch():
    with client.watch("apples") as events:
        events.next(timeout=30)

with coord.connect(sys.argv[1], namespace="shop/", timeout=60) as client:
    for attempt in (lambda: client.get("apples"), lambda: client.put("apples", "0"), watch):
        try:
            attempt()
        except coord.CoordError as error:
            print(type(error).__name__)
"""

HANDSHAKE = """
import socket, ssl, sys

host, port, *user = sys.argv[1:]
context = ssl.create_default_context(cafile="prod/root/ca.crt")
context.verify_flags |= ssl.VERIFY_X509_STRICT
context.maximum_version = ssl.TLSVersion.TLSv1_2  # so that a rejection ends the handshake
for name in user:
    context.load_cert_chain(f"prod/{name}/tls.crt", f"prod/{name}/tls.key")
with socket.create_connection((host, port)) as plain:
    try:
        print(context.wrap_socket(plain, server_hostname=host).getpeercert()["serialNumber"])
    except (ssl.SSLError, ConnectionResetError):
        print("rejected")
"""


def guide_command(words: str) -> str:
    """Return the guides' first block of commands that contains these words."""
    return next(str(block).strip() for block in re.findall(r"```sh\n(.*?)```", GUIDES, re.S) if words in block)


class Site:
    """An operator's machine, from which the other hosts get their files."""

    def __init__(self, host: Host) -> None:
        self.host = host
        self.home = host.home
        self.operator = host.start("operator", ["sleep", "infinity"], {}, {}, USER)
        self.members: dict[str, Container] = {}
        self.last_token = 0

    def run(self, line: str, *arguments: str, on: Container | None = None) -> str:
        """Run shell commands on the operator's machine, or `on` another host, and return their output."""
        script = f"cd {self.home}; export ETCDCTL_COMMAND_TIMEOUT=60s; {line}"
        done = (on or self.operator).run("sh", "-ec", script, "sh", *arguments)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def python(self, program: str, *arguments: str, on: Container | None = None) -> str:
        return self.run('"$@"', sys.executable, "-c", program, *arguments, on=on).strip()

    def copy(self, name: str) -> Path:
        """Copy the folder of a member or user, as the operator would to its host."""
        return shutil.copytree(self.home / "prod" / name, self.home / "copies" / name, dirs_exist_ok=True)

    def start(self, names: str, *, copy: bool = True) -> None:
        """Start members. Each letter of `names` is a member."""
        for name in names:
            if copy:
                self.copy(name)
            command = guide_command("coord server").split()
            mounts = {"/etc/coord": self.home / "copies" / name, "/var/lib/coord": self.host.volume(f"disk-{name}")}
            self.members[name] = self.host.start(f"{name}.example.com", command, {}, mounts, USER)

    def kill(self, names: str) -> None:
        for name in names:
            self.members[name].kill()

    def run_on_hosts(self, names: str, script: str) -> None:
        """Run commands as the server's user, the only one here. test_deployment_as_root.py runs them as root."""
        script = re.sub("runuser -u coord -- | -[og] coord", "", script)
        script = re.sub("systemctl|chown", "true", script)  # `start` and `kill` stand in for systemd
        for name in names:
            mounts = {"/var/lib/coord": self.host.volume(f"disk-{name}")}
            shell = self.host.start("shell", ["sh", "-ec", f"cd {self.home}; {script}"], {}, mounts, USER)
            assert shell.wait_for_exit(PATIENCE) == 0, shell.text

    def install(self, names: str, script: str) -> None:
        """Run the commands that install each member's files, in the folder that `start` mounts as its /etc/coord."""
        for name in names:
            own = script.replace("prod/a /etc/coord", f"prod/{name} copies/{name}")
            own = own.replace("chown", "true").replace("/etc/default/coord", f"copies/{name}.env")
            self.run(own.replace("/var/lib/coord", str(self.host.volume(f"disk-{name}"))))

    def start_shop(self) -> Container:
        script = guide_command("export COORD_ENDPOINTS") + '; exec "$@"'
        program = ["sh", "-c", script, "sh", sys.executable, "-c", APPLICATION]
        shop = self.host.start("shop", program, {}, {"/run/secrets/shop": self.copy("shop")}, USER)
        shop.wait_for("wrote", PATIENCE)
        return shop

    def wait_until_ready(self, names: str) -> None:
        for name in names:
            self.members[name].wait_for("ready to serve client requests", PATIENCE)

    def check_visit(self, names: str, visits: int) -> None:
        """Check that the application finds its data, and that a lock has one holder across these members."""
        self.wait_until_ready(names)
        assert self.python(VISITOR, str(self.home / "copies/shop"), names) == f"EUR visits: {visits} holders: 1"

    def wait_for_voters(self, names: str) -> None:
        def voters() -> str:
            rows = [row.split() for row in self.run("coord --endpoints file://$PWD/prod/root member list").splitlines()]
            return "".join(sorted(row[2] if row[1] in ("leader", "voter") else "?" for row in rows[1:]))

        self.wait_until_ready(names)
        until(lambda: voters() == names, f"the voters are {names}", PATIENCE)

    def check_locked_out(self, user: str) -> None:
        """Check that the user reaches the shop's keys through neither gRPC nor HTTP."""
        assert self.python(INTRUDER, (self.home / "prod" / user).as_uri()).split() == ["PermissionDenied"] * 3

        curl = (
            f"curl -sS --max-time 30 --cacert prod/{user}/ca.crt --cert prod/{user}/tls.crt --key prod/{user}/tls.key"
        )
        curl += " -o /dev/null -w '%{http_code}' https://a.example.com:2379"
        assert self.run(f"{curl}/version") == "200"
        for path in ("v3/kv/range", "v3/kv/put", "v3/watch", "v2/keys/shop/apples"):
            assert self.run(f"""{curl}/{path} -d '{{"key": "c2hvcC9hcHBsZXM="}}'""") == "404"


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with Host(tmp_path) as host:
        yield Site(host)


def check_lock_is_held(shop: Container) -> None:
    before = shop.text.count("wrote")
    until(lambda: shop.text.count("wrote") > before + 10 or not shop.running, "it writes", PATIENCE)
    assert shop.running, shop.text[-2000:]


def test_access_is_granted_renewed_and_withdrawn(site: Site) -> None:
    """Sets up a cluster and an application, renews their certificates, and finally deletes the application's role."""
    site.run(guide_command("cluster init"))
    site.start("abc")
    site.wait_for_voters("abc")

    site.run(guide_command("cluster add-user"))
    shop = site.start_shop()

    # The application reports its election's leader, its registered address and its setting.
    assert shop.printed_at("uses: b'one' 127.0.0.1:1 debug")

    # Without the right kind of certificate, neither port completes a handshake.
    for port, *user in (["2379"], ["2380"], ["2380", "shop"], ["2380", "root"], ["2379", "b"]):
        assert site.python(HANDSHAKE, "a.example.com", port, *user) == "rejected"

    # Another application's user cannot reach the shop's keys.
    site.run(guide_command("cluster add-user").replace("shop", "billing"))
    site.check_locked_out("billing")

    # A member loses its data, and returns.
    site.kill("b")
    site.run_on_hosts("b", MOVE_ASIDE)
    site.start("b")
    site.wait_for_voters("abc")
    check_lock_is_held(shop)

    def serials() -> set[str]:
        ports = (("2379", "shop"), ("2380", "a"))
        return {site.python(HANDSHAKE, "b.example.com", *target, on=site.members["a"]) for target in ports}

    # The certificates are renewed while everything runs.
    old = serials()
    site.run(guide_command("cluster renew"))
    for name in (*"abc", "shop"):
        for file in ("tls.key", "tls.crt"):
            shutil.copy(site.home / "prod" / name / file, site.home / "copies" / name)

    # Both ports of b have changed from the one old certificate to the one new certificate.
    assert len(old | serials()) == 2

    for name in "ac":  # forces new connections, which use the new certificates
        assert site.members[name].stop() == 0
        site.start(name)
        site.wait_for_voters("abc")
    check_lock_is_held(shop)

    # The application loses its access.
    site.run(guide_command("role delete"))
    shop.wait_for("PermissionDenied", PATIENCE)
    site.check_locked_out("shop")


def test_a_cluster_keeps_its_data_and_its_locks_exclusive_for_its_whole_life(site: Site) -> None:
    """One cluster goes through the guides' procedures, one after another.

    After each, `check_visit` runs an application that increments a counter and must get `visits`; it was 1 on the
    single server. It must also find its setting, and get a lock only once although it asks every member.
    """
    migrate_from_a_single_server(site)
    site.check_visit("abc", visits=2)
    replace_the_founders_under_load(site)
    site.check_visit("def", visits=3)
    check_the_founders_settings(site, "def")
    start_the_retired_hosts_empty(site)
    site.check_visit("def", visits=4)
    restore_on_an_added_member(site)
    site.check_visit("ief", visits=5)
    recover_from_one_survivor(site)
    site.check_visit("fgh", visits=6)
    check_the_founders_settings(site, "gh")
    replace_all_keys(site)
    site.check_visit("fgh", visits=7)


def check_the_founders_settings(site: Site, names: str) -> None:
    for name in names:
        host = f"{name}.example.com"
        assert [site.run(request_version(host, user)) for user in ("prod/root", "leaked")] == ["200", "000"]
        site.members[name].wait_for("saved a backup", PATIENCE)
        assert list(site.host.volume(f"disk-{name}").glob("backups/*.db"))
        quota = site.run(f"curl -s http://{host}:2381/metrics | grep ^etcd_server_quota_backend_bytes")
        assert float(quota.split()[1]) == QUOTA


def renamed(command: str, old: str, new: str) -> str:
    """Replace the names of members, which are single letters."""
    return re.sub(rf"\b[{old}]\b", lambda found: new[old.index(found[0])], command)


def migrate_from_a_single_server(site: Site) -> None:
    save, restore, add_user, *_ = code_blocks("security.md", "Bring existing data")

    variables = {"ETCD_DATA_DIR": "/var/lib/coord/data", "COORD_ENDPOINTS": "http://127.0.0.1:2379"}
    mounts = {"/var/lib/coord": site.host.volume("disk-a")}
    single = site.host.start("a.example.com", ["coord", "server"], variables, mounts, USER)
    site.python(FIRST_DAY, on=single)
    site.run(save, on=single)
    assert single.stop() == 0

    site.run(guide_command("cluster init"))
    revoke_a_certificate(site.home / "prod")
    for file in site.home.glob("prod/*/server.yaml"):
        file.write_text(f"{file.read_text()}backup-dir: /var/lib/coord/backups\nquota-backend-bytes: {QUOTA}\n")

    site.run_on_hosts("a", MOVE_ASIDE + restore)
    site.start("abc")
    site.wait_until_ready("abc")

    site.run(add_user)
    site.copy("shop")


def replace_the_founders_under_load(site: Site) -> None:
    for name in "def":
        site.run(renamed(guide_command("cluster add-member"), "d", name))

    shop = site.start_shop()
    site.start("def")
    site.wait_until_ready("def")

    for name in "abc":
        remove = renamed(guide_command("cluster remove-member"), "a", name)
        assert f"Disable the service of {name}" in site.run(f"{remove} || {remove}")  # an election can interrupt it
        assert site.members[name].wait_for_exit(PATIENCE) == 0
        check_lock_is_held(shop)

    site.wait_for_voters("def")
    shop.kill()


def start_the_retired_hosts_empty(site: Site) -> None:
    """They still have their first files, so they found a cluster. The application's files still list them."""
    site.run_on_hosts("abc", "rm -r /var/lib/coord/data /var/lib/coord/backups")  # their backups would stop them
    site.start("abc", copy=False)
    site.wait_until_ready("abc")

    files = "--cacert prod/shop/ca.crt --cert prod/shop/tls.crt --key prod/shop/tls.key"
    put = f"! coord --endpoints https://a.example.com:2379 {files} --command-timeout=1 put shop/apples 0 2>&1"
    until(lambda: "serves only root" in site.run(put), "the application is refused", PATIENCE)


def restore_on_an_added_member(site: Site) -> None:
    site.run(f"export COORD_ENDPOINTS=file://$PWD/prod/root; {guide_command('snapshot save')}")
    assert "KEYS" in site.run(Procedure("backups.md", "Restore a snapshot").take("Check the snapshot"))

    steps = Procedure("backups.md", "Rebuild the cluster")
    site.kill("abcdef")
    site.run_on_hosts("ef", steps.take("Stop all members"))
    replace_hosts(site, steps, {"d": "i"})
    site.install("ief", steps.take("Install the members' files"))

    set_aside, _recover, restore = (steps.take("Put the data on one host") for _ in range(3))
    site.run_on_hosts("ef", set_aside)
    site.run_on_hosts("e", restore)
    finish_the_repair(site, steps, "ief", counter="--new-counter '' orders")


def recover_from_one_survivor(site: Site) -> None:
    steps = Procedure("backups.md", "Rebuild the cluster")
    site.kill("ief")
    site.run_on_hosts("f", steps.take("Stop all members"))
    replace_hosts(site, steps, {"i": "g", "e": "h"})
    site.install("fgh", steps.take("Install the members' files"))

    set_aside, recover, _restore = (steps.take("Put the data on one host") for _ in range(3))
    site.run_on_hosts("e", set_aside)
    site.run_on_hosts("f", f"{recover} --yes")
    finish_the_repair(site, steps, "fgh", counter="--counter orders")


def replace_hosts(site: Site, steps: Procedure, replacements: dict[str, str]) -> None:
    remove, add = steps.take("Replace the lost hosts").splitlines()
    for lost, new in replacements.items():
        site.run(renamed(remove, "c", lost) + " --command-timeout=0.1")
        site.run(renamed(add, "d", new))


def finish_the_repair(site: Site, steps: Procedure, names: str, *, counter: str) -> None:
    """Start the members, and follow the remaining steps. `counter` is the option that names "orders"."""
    site.run_on_hosts(names, steps.take("Start the members"))
    site.start(names, copy=False)
    site.wait_until_ready(names)

    as_root = "export COORD_ENDPOINTS=file://$PWD/prod/root"
    last_steps = Procedure("backups.md", "Finish the restore")
    finish = finish_command(last_steps.take("Run `coord snapshot finish`"), token=site.last_token, counter=counter)
    assert re.search(rf"^orders +\d+ +{HIGHEST_ID}$", site.run(f"{as_root}; {finish}"), re.M)

    token = int(site.run(f"{as_root}; coord lock stock -- printenv ETCD_LOCK_REV"))
    assert token > site.last_token
    site.last_token = token

    site.copy("shop")
    site.run(f"{as_root}; {last_steps.take_last()} >&2 || test $? = 3")  # 3 means only warnings


def replace_all_keys(site: Site) -> None:
    show_id, create, review, add_user, *_ = code_blocks("security.md", "Replace all keys")
    before = site.run(show_id)
    site.run(renamed(create, "abc", "fgh"))

    site.kill("fgh")
    site.start("fgh")
    site.wait_until_ready("fgh")
    assert site.run(show_id) == before

    site.run(review + add_user.replace("--prefix shop/", "--all-keys"))
    site.copy("shop")

    assert site.python(HANDSHAKE, "f.example.com", "2379", "../prod.old/root") == "rejected"
    assert site.python(HANDSHAKE, "f.example.com", "2380", "../prod.old/g", on=site.members["g"]) == "rejected"
