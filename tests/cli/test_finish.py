"""``coord snapshot finish`` on an embedded server.

`site.client` is connected to the current server. `site.restore()` saves its snapshot, and replaces it by a server that
is restored from that. `site.finish()` runs the command, and `site.is_unfinished()` asks `coord doctor`.
"""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

import coord
from coord.server.run.embedded import EmbeddedServer
from coord.types import Counter
from tests.support.cli import CliResult, run_cli

READY = ("--keep-others", "--highest-token=0")


class Site:
    def __init__(self, home: Path, stack: ExitStack, capsys: pytest.CaptureFixture[str]) -> None:
        self._home = home
        self._stack = stack
        self._capsys = capsys
        self._restores = 0
        self.client = self._serve(None)

    def _serve(self, data: Path | None) -> coord.Client:
        server = EmbeddedServer(data)
        self.url = server.start()
        self._stack.callback(server.stop)
        return self.connect()

    def connect(self, **options: object) -> coord.Client:
        return self._stack.enter_context(coord.connect(self.url, timeout=60, **options))

    def run(self, *words: str) -> CliResult:
        return run_cli(self._capsys, f"--endpoints={self.url}", "--command-timeout=60", *words)

    def finish(self, *options: str) -> CliResult:
        return self.run("snapshot", "finish", *options)

    def restore(self, *options: str, login: tuple[str, ...] = ()) -> None:
        """Save a snapshot, and continue with a new server that is restored from it."""
        self._restores += 1
        file, data = (self._home / f"{name}-{self._restores}" for name in ("backup", "data"))
        assert self.run(*login, "snapshot", "save", str(file)).code == 0
        assert self.run("snapshot", "restore", str(file), f"--data-dir={data}", *options).code == 0
        self.client = self._serve(data)

    def is_unfinished(self, *login: str) -> bool:
        return "error: cluster: a restore is unfinished" in self.run(*login, "doctor").out


@pytest.fixture
def site(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Iterator[Site]:
    with ExitStack() as stack:
        yield Site(tmp_path, stack, capsys)


def rows(result: CliResult) -> list[list[str]]:
    return [line.split() for line in result.out.splitlines()]


def test_it_lists_the_counters_of_all_namespaces_and_needs_a_decision_on_each(site: Site) -> None:
    site.client.counter("a/b=c").add(1)
    site.connect(namespace="shop/").counter("orders").add(2)
    site.connect(namespace="shop/eu-").counter("orders", period="1h").add(3)
    site.restore()

    listing = site.finish("--namespace=shop/")
    assert listing.code == 1
    assert rows(listing)[1:] == [["a/b=c", "1"], ["shop/orders", "2"], ["shop/eu-orders", "3"]]
    assert "--highest-token" in listing.err

    some = ("--counter=a/b=c=10", "--counter=shop/orders=20", "--highest-token=0")
    assert "Counters without a number: 1." in site.finish(*some).err
    assert site.is_unfinished("--namespace=shop/")

    assert site.finish(*some, "--counter=shop/eu-orders=30").code == 0
    assert not site.is_unfinished()
    assert site.client.counter("a/b=c").add() == 11
    assert site.connect(namespace="shop/").counter("orders").add() == 21
    assert site.connect(namespace="shop/eu-").counter("orders", period="1h").add() == 31


def test_a_second_run_succeeds_and_lowers_no_counter(site: Site) -> None:
    site.client.counter("orders").add(5)
    site.restore()
    assert site.finish("--counter=orders=100", "--counter=orders=7", *READY).code == 0
    assert site.client.counter("orders").add() == 101

    assert site.finish("--counter=orders=100", "--new-counter", "", "tickets=0").code == 0
    assert site.client.counter("orders").add() == 102
    assert site.client.counter("tickets", start=1000).add() == 1001


def test_a_counter_that_passes_the_number_during_the_command_is_not_lowered(site: Site, monkeypatch) -> None:
    site.client.counter("orders").add(5)
    site.restore()
    real_get = Counter.get

    def get_and_issue_more(counter: Counter) -> int:
        value = real_get(counter)
        site.client.counter("orders").add(1000)
        return value

    monkeypatch.setattr(Counter, "get", get_and_issue_more)
    assert site.finish("--counter=orders=100", *READY).code == 0
    assert site.client.counter("orders").add() > 1005


@pytest.mark.parametrize("wrong", ["orders=9", "shop/order=9", "shop/twin=9", "shop/orders", "shop/orders=1e3", "=9"])
def test_a_name_or_number_that_is_unclear_changes_nothing(site: Site, wrong: str) -> None:
    site.client.counter("shop/twin").add(1)
    for name in ("orders", "twin"):
        site.connect(namespace="shop/").counter(name).add(1)
    site.restore()

    assert site.finish("--counter=shop/orders=5", f"--counter={wrong}", *READY).code == 2
    assert site.connect(namespace="shop/").counter("orders").get() == 1
    assert site.is_unfinished()


def test_a_counter_that_is_newer_than_the_data_is_created(site: Site) -> None:
    site.restore()

    assert site.finish("--new-counter", "shop/", "eu/refunds=52", *READY).code == 0
    assert site.connect(namespace="shop/").counter("eu/refunds").add() == 53


def test_a_damaged_counter_is_named(site: Site) -> None:
    site.client.put("shop/coord/counters/orders", "many")
    site.restore()

    result = site.finish(*READY)
    assert result.code == 1
    assert "shop/coord/counters/orders" in result.err


def test_the_advice_for_a_token_that_is_too_low_works(site: Site) -> None:
    """The second restore is from a backup of the unfinished one, and is unfinished too."""
    token = 10**17
    site.restore()
    refusal = site.finish(f"--highest-token={token}")
    assert refusal.code == 1

    site.restore(refusal.err.split()[-1].rstrip("."))
    assert site.is_unfinished()
    assert site.finish(f"--highest-token={token}").code == 0
    with site.client.lock("stock") as held:
        assert held.fence > token


def test_a_server_that_has_started_without_the_data_is_refused(site: Site) -> None:
    result = site.finish("--new-counter", "", "orders=5", *READY)

    assert result.code == 1
    assert "never been restored" in result.err
    assert site.client.counter("orders").get() == 0


def test_an_application_sees_the_unfinished_restore_but_only_root_finishes_it(site: Site) -> None:
    for namespace in ("shop/", "billing/"):
        site.connect(namespace=namespace).counter("orders").add(1)
    auth = site.client.auth
    for user in ("root", "shop"):
        auth.add_role(user)
        auth.add_user(user, "secret")
        auth.grant_role(user, user)
    auth.grant("shop", "shop/", prefix=True)
    auth.enable()

    root = ("--user=root:secret",)
    shop = ("--user=shop:secret", "--namespace=shop/")
    site.restore(login=root)

    own = site.finish(*shop, "--counter=shop/orders=9", *READY)
    assert rows(own)[1:] == [["shop/orders", "1", "9"]]
    assert "Run the command as root" in own.err
    assert site.is_unfinished(*shop)

    assert "Users: root, shop" in site.finish(*root, *READY).out
    assert not site.is_unfinished(*shop)
