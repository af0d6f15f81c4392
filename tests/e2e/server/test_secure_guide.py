"""The commands of the guides to a secure cluster, as written, on hosts in network namespaces."""

from __future__ import annotations

import re
import shutil
import sys
from pathlib import Path

import pytest

from tests.e2e.support.containers import Container, Host
from tests.support.documents import ROOT
from tests.support.waiting import until

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.timeout(600)]

PATIENCE = 90
USER = 1000
GUIDES = "".join((ROOT / f"docs/operations/{name}.md").read_text() for name in ("production", "secure-cluster"))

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


def written(words: str) -> str:
    """Return the guides' command that contains these words."""
    [line] = [block.strip() for block in re.findall(r"```sh\n(.*?)```", GUIDES, re.S) if words in block]
    return str(line)


class Site:
    """An operator's machine, from which the other hosts get their files."""

    def __init__(self, host: Host) -> None:
        self.host, self.home = host, host.home
        self.operator = host.start("operator", ["sleep", "infinity"], {}, {}, USER)

    def run(self, line: str, *arguments: str, on: Container | None = None) -> str:
        script = f"cd {self.home}; export ETCDCTL_COMMAND_TIMEOUT=60s; {line}"
        done = (on or self.operator).run("sh", "-ec", script, "sh", *arguments)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def python(self, program: str, *arguments: str, on: Container | None = None) -> str:
        return self.run('"$@"', sys.executable, "-c", program, *arguments, on=on).strip()

    def copy(self, name: str) -> Path:
        return shutil.copytree(self.home / "prod" / name, self.home / "copies" / name, dirs_exist_ok=True)

    def start_member(self, name: str, disk: str = "disk") -> Container:
        mounts = {"/etc/coord": self.copy(name), "/var/lib/coord": self.host.volume(f"{disk}-{name}")}
        return self.host.start(f"{name}.example.com", written("coord server").split(), {}, mounts, USER)

    def wait_for_voters(self, names: str) -> None:
        def voters() -> str:
            rows = [row.split() for row in self.run("coord --endpoints file://$PWD/prod/root member list").splitlines()]
            return "".join(sorted(row[2] if row[1] in ("leader", "voter") else "?" for row in rows[1:]))

        for name in names:
            probe = ("curl", "--silent", "--fail", "--max-time", "2", f"http://{name}.example.com:2381/readyz")
            until(lambda probe=probe: self.host.succeeds(*probe), f"{name} is ready", PATIENCE)  # type: ignore[misc]
        until(lambda: voters() == names, f"the voters are {names}", PATIENCE)

    def check_locked_out(self, user: str) -> None:
        assert self.python(INTRUDER, (self.home / "prod" / user).as_uri()).split() == ["PermissionDenied"] * 3
        curl = (
            f"curl -sS --max-time 30 --cacert prod/{user}/ca.crt --cert prod/{user}/tls.crt --key prod/{user}/tls.key"
        )
        curl += " -o /dev/null -w '%{http_code}' https://a.example.com:2379"
        assert self.run(f"{curl}/version") == "200"
        for path in ("v3/kv/range", "v3/kv/put", "v3/watch", "v2/keys/shop/apples"):
            assert self.run(f"""{curl}/{path} -d '{{"key": "c2hvcC9hcHBsZXM="}}'""") == "404"


def test_the_guides_work_as_written(tmp_path: Path) -> None:
    with Host(tmp_path) as host:
        site = Site(host)
        site.run(written("cluster init"))
        members = {name: site.start_member(name) for name in "abc"}
        site.wait_for_voters("abc")
        site.run(written("cluster add-user"))
        program = [
            "sh",
            "-c",
            written("export COORD_ENDPOINTS") + '; exec "$@"',
            "sh",
            sys.executable,
            "-c",
            APPLICATION,
        ]
        shop = host.start("shop", program, {}, {"/run/secrets/shop": site.copy("shop")}, USER)
        shop.wait_for("wrote", PATIENCE)
        assert shop.said("uses: b'one' 127.0.0.1:1 debug")

        def check_lock_is_held() -> None:
            before = shop.text.count("wrote")
            until(lambda: shop.text.count("wrote") > before + 10 or not shop.running, "it writes", PATIENCE)
            assert shop.running, shop.text[-2000:]

        for port, *user in (["2379"], ["2380"], ["2380", "shop"], ["2380", "root"], ["2379", "b"]):
            assert site.python(HANDSHAKE, "a.example.com", port, *user) == "rejected"
        site.run(written("cluster add-user").replace("shop", "billing"))
        site.check_locked_out("billing")

        members["b"].kill()
        members["b"] = site.start_member("b", disk="empty")
        site.wait_for_voters("abc")
        check_lock_is_held()

        site.run(written("cluster add-member"))
        members["d"] = site.start_member("d")
        site.wait_for_voters("abcd")

        def serials() -> set[str]:
            ports = (("2379", "shop"), ("2380", "a"))
            return {site.python(HANDSHAKE, "d.example.com", *each, on=members["a"]) for each in ports}

        old = serials()
        site.run(written("cluster renew"))
        for name in (*members, "shop"):
            shutil.copy(tmp_path / "prod" / name / "tls.crt", tmp_path / "copies" / name)
        assert len(old | serials()) == 2
        for name in "ac":  # forces new connections, which use the new certificates
            assert members[name].stop() == 0
            members[name] = site.start_member(name)
            site.wait_for_voters("abcd")
        check_lock_is_held()

        site.run(written("user delete"))
        shop.wait_for("PermissionDenied", PATIENCE)
        site.check_locked_out("shop")
