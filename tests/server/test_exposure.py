"""A server never serves other machines without checking them, unless it has ``--insecure``.

The tests listen only on loopback, and make the server take some ports for ones that other machines can reach.
"""

import asyncio
from contextlib import asynccontextmanager, closing
from itertools import product

import pytest

import coord
from coord.errors import RequestRefused
from coord.server.__main__ import configure
from coord.server.config.errors import ConfigError
from coord.server.config.urls import Url
from coord.server.server import Server, StartError
from tests.support.servers import Port
from tests.support.waiting import PATIENCE

REMEDIES = "(?=.*certificates)(?=.*authentication)(?=.*--insecure)(?=.*ETCD_INSECURE)"
HOSTS = {"127.0.0.1": False, "[::1]": False, "localhost": False, "0.0.0.0": True, "[::]": True, "192.0.2.1": True}
TLS = {
    "none": "",
    "self-signed": "--{0}auto-tls",
    "encryption": "--{0}cert-file=c --{0}key-file=k",
    "certificates": "--{0}cert-file=c --{0}key-file=k --{0}trusted-ca-file=ca",
}
CONSENT = {"none": ([], {}), "flag": (["--insecure"], {}), "variable": ([], {"ETCD_INSECURE": "true"})}


@pytest.mark.parametrize("port", ["client", "client-http", "peer", "metrics"])
def test_which_addresses_need_protection(port, tmp_path):
    for host, scheme, tls, consent in product(HOSTS, ("http", "https"), TLS, CONSENT):
        if (scheme, tls) == ("https", "none"):
            continue
        words, environ = CONSENT[consent]
        url = f"{scheme}://{host}:1"
        words = [*words, *TLS[tls].format("peer-" if port == "peer" else "").split(), f"--data-dir={tmp_path}"]
        words += ["--advertise-client-urls=http://a:1", f"--listen-{port}-urls=unix:///socket,{url}"]

        is_checked = (scheme, tls) == ("https", "certificates")
        is_open = HOSTS[host] and not is_checked and consent == "none" and port != "metrics"
        if is_open and port == "peer":
            with pytest.raises(ConfigError, match=REMEDIES):
                configure(words, environ)
        else:
            assert configure(words, environ).urls_needing_auth == [url] * is_open, words


@pytest.fixture
def member(tmp_path, monkeypatch):
    """Returns a function that runs a member for a block. With `exposed`, its client port counts as reachable."""
    exposed_ports = set()
    monkeypatch.setattr(Url, "is_local", property(lambda url: url.port not in exposed_ports))

    @asynccontextmanager
    async def run(name, *flags, exposed):
        with closing(Port()) as port:
            if exposed:
                exposed_ports.add(port.number)
            words = [f"--{kind}-client-urls=http://127.0.0.1:{port.number}" for kind in ("listen", "advertise")]
            words += [f"--name={name}", f"--data-dir={tmp_path / name}", "--unsafe-no-fsync", "--bcrypt-cost=4"]
            server = Server(configure([*words, "--heartbeat-interval=20", "--election-timeout=400", *flags], {}))
            try:
                await server.start()
                yield server
            finally:
                await server.stop()

    return run


def as_root(server):
    return coord.aio.connect(server.urls[0], user="root", password="secret", timeout=PATIENCE)


async def enable_authentication(server):
    async with as_root(server) as client:
        await client.auth.add_user("root", "secret")
        await client.auth.grant_role("root", "root")
        await client.auth.enable()


async def refuses_to_start(running):
    with pytest.raises(StartError, match=REMEDIES):
        async with running:
            pass


async def test_the_client_port_opens_only_with_authentication_and_keeps_it(member, tmp_path):
    await refuses_to_start(member("a", exposed=True))
    assert not (tmp_path / "a/member").exists()  # so a restore can still use the directory

    async with member("a", "--insecure", exposed=True):
        pass
    await refuses_to_start(member("a", exposed=True))

    async with member("a", exposed=False) as server:
        await enable_authentication(server)
    async with member("a", exposed=True) as server, as_root(server) as client:
        with pytest.raises(RequestRefused, match=REMEDIES):
            await client.auth.disable()
        assert (await client.auth.status()).enabled


async def test_an_empty_member_joins_a_cluster_with_authentication_and_stops_without_it(member):
    with closing(Port()) as first, closing(Port()) as second:
        a, b = (f"http://127.0.0.1:{port.number}" for port in (first, second))

        def peers(own, other):
            return f"--listen-peer-urls={own}", f"--initial-advertise-peer-urls={own}", f"--join={other}"

        async with member("a", *peers(a, b)[:2], exposed=False) as server:
            await enable_authentication(server)

        async with member("a", *peers(a, b), exposed=False) as server, as_root(server) as client:
            await client.maintenance.add_member([b])
            async with member("b", *peers(b, a), exposed=True) as exposed:
                await client.auth.disable()
                await asyncio.wait_for(exposed.wait_stopping(), PATIENCE)
                assert "--insecure" in str(exposed.failure)
