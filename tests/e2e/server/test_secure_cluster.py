"""A cluster from `coord cluster init` on loopback, on both servers, and the ``file://`` URLs of its users.

`prod` is the folder that the command created for three running members, a, b and c. It has a subfolder with the
certificate and the endpoints of each user: root, and shop, who may use only the keys under shop/. The fixture `shop` is
the URL of that user's folder. The key "outside" exists too. `run_cli` returns the exit code, stdout and stderr of a
`coord` command.
"""

import doctest
import json
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from starlette.testclient import TestClient

import coord
from coord._client.user_folder import UserFolder
from coord.cli.main import app
from coord.console import Console
from coord.errors import PermissionDenied, UsageError
from tests.e2e.client.docstring_examples import EXAMPLES, check_examples
from tests.e2e.client.inheritance import check_children
from tests.e2e.support.subprocesses import Subprocess
from tests.support.cli import run_cli
from tests.support.etcdctl import etcdctl
from tests.support.servers import command
from tests.support.waiting import PATIENCE

pytestmark = pytest.mark.process

TIMEOUT = f"--command-timeout={PATIENCE}"

# A loopback network of this process, so that parallel runs can use the same ports.
NETWORK = f"127.{os.getpid() // 256 % 255 + 1}.{os.getpid() % 256}"


def warns_of_authentication(url: str) -> bool:
    with coord.connect(url, timeout=PATIENCE) as client:
        return "authentication" in {finding.check for finding in client.doctor(timeout=PATIENCE, hashes=False)}


@pytest.fixture(scope="module")
def prod(server_kind: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The folder of a running cluster with the user shop."""
    home = tmp_path_factory.mktemp("secure")
    folder = home / "prod"
    members = [f"{name}={NETWORK}.{number}:12379" for number, name in enumerate("abc", 1)]
    options = [f"--config-dir={folder}", f"--data-dir={home}"]
    app.main(["cluster", "init", str(folder), *members, *options], standalone_mode=False)

    with ExitStack() as stack:
        for name in "abc":
            stack.enter_context(Subprocess(*command(server_kind), f"--config-file={folder / name / 'server.yaml'}"))

        root = (folder / "root").as_uri()
        with coord.connect(root, timeout=60) as client:
            client.put("outside", "secret")

        assert warns_of_authentication(root) == (server_kind != "etcd34")
        app.main([TIMEOUT, "cluster", "add-user", str(folder), "shop", "--prefix=shop/"], standalone_mode=False)
        assert not warns_of_authentication(root)
        yield folder


@pytest.fixture
def shop(prod: Path) -> str:
    return (prod / "shop").as_uri()


@pytest.mark.parametrize("name", [name for name in EXAMPLES if name.startswith("_blocking")])
def test_every_recipe_works_within_the_prefix(name: str, shop: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Runs the examples from the blocking API's docstrings as shop. A key outside the namespace would be denied."""
    arguments = f"{shop!r}, namespace='shop/{name}/', timeout={PATIENCE}"
    examples = [
        doctest.Example(example.source.replace('"memory://"', arguments), example.want) for example in EXAMPLES[name]
    ]
    check_examples(name, examples, monkeypatch)


def test_a_denial_names_the_user_and_the_keys(shop: str) -> None:
    """The namespace is misspelled as shpo/, so a put, a lock and a watch all fall outside the user's prefix."""
    with coord.connect(shop, namespace="shpo/", timeout=PATIENCE) as client:
        with pytest.raises(PermissionDenied, match="for user shop on shpo/apples") as denied:
            client.put("apples", "1")
        assert denied.value.user == "shop"
        assert denied.value.keys == ("shpo/apples",)

        with pytest.raises(PermissionDenied, match=r"for user shop on .*shpo/stock/"), client.lock("stock"):
            pass

        with pytest.raises(PermissionDenied, match="user shop on prefix shpo/a"), client.watch("a", prefix=True) as w:
            w.next(timeout=PATIENCE)


def test_add_user_can_be_repeated_but_changes_no_permissions(prod: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Repeating the command or finishing an interrupted one succeeds, and keeps the existing private key.

    It fails if it would have to change the prefix of a role or the roles of a user.
    """

    def add(name: str, prefix: str) -> tuple[int, str]:
        code, _, err = run_cli(capsys, TIMEOUT, "cluster", "add-user", str(prod), name, "--prefix", prefix)
        return code, err

    # "interrupted" has only its role so far, and "admin" was created by other means.
    with coord.connect((prod / "root").as_uri(), timeout=PATIENCE) as root:
        root.auth.add_role("interrupted")
        root.auth.add_user("admin")
        root.auth.grant_role("admin", "root")

    key = (prod / "shop/tls.key").read_bytes()
    assert add("shop", "shop/")[0] == add("interrupted", "i/")[0] == 0

    assert add("shop", "other/") == (2, "Error: the role shop already exists with other permissions\n")
    assert add("admin", "a/") == (2, "Error: the user admin already exists with other roles\n")

    assert (prod / "shop/tls.key").read_bytes() == key
    assert not (prod / "admin").exists()


def test_add_user_gives_no_name_a_second_key(prod: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """A second key would revive the first. It is issued only to replace a revoked one, or if the operator insists."""
    copy = shutil.copytree(prod, tmp_path / "prod")

    def add_again() -> tuple[int, str]:
        shutil.rmtree(copy / "leaky", ignore_errors=True)
        code, _, err = run_cli(capsys, TIMEOUT, "cluster", "add-user", str(copy), "leaky", "--prefix=leaky/")
        return code, err

    assert add_again() == (0, "")
    assert add_again()[0] == 2

    # With a revocation list on all members, the key of an existing user can be replaced.
    for name in "abc":
        with open(copy / name / "server.yaml", "a") as file:
            file.write("client-crl-file: users.crl\n")
    assert add_again() == (0, "")

    with coord.connect((prod / "root").as_uri(), timeout=PATIENCE) as root:
        root.auth.delete_user("leaky")
        code, err = add_again()
        assert code == 2
        assert "leaky" not in root.auth.users()

    Path(err.partition("instead delete ")[2].strip()).unlink()
    assert add_again() == (0, "")


def test_add_user_warns_of_an_overlap(prod: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The second prefix lies inside the first, and the third contains both. Each overlap gets one warning."""
    for name, prefix, overlaps in (("middle", "x/y/", 0), ("inner", "x/y/z/", 1), ("outer", "x/", 2)):
        code, _, err = run_cli(capsys, TIMEOUT, "cluster", "add-user", str(prod), name, "--prefix", prefix)
        assert code == 0, err
        assert err.count("overlaps") == overlaps, err


def test_add_user_takes_endpoints_only_from_the_option(prod: Path, tmp_path: Path, capsys, monkeypatch) -> None:
    copy = shutil.copytree(prod, tmp_path / "prod")
    add = (TIMEOUT, "cluster", "add-user", str(copy), "shop", "--prefix=shop/")

    # The variable names a dead address, so the command succeeds only if it ignores it.
    monkeypatch.setenv("COORD_ENDPOINTS", "http://127.0.0.1:1")
    assert run_cli(capsys, *add)[0] == 0

    # Now root's folder names a dead address. The option overrides it, but is not saved in the user's folder.
    reachable = json.loads((prod / "root/client.json").read_text())["endpoints"][0]
    (copy / "root/client.json").write_text(json.dumps({"endpoints": ["https://127.0.0.1:1"], "namespace": ""}))
    assert run_cli(capsys, *add, f"--endpoints={reachable}")[0] == 0
    assert reachable not in (copy / "shop/client.json").read_text()


def test_add_user_checks_a_cluster_before_it_opens_it(prod: Path, server_kind: str, tmp_path: Path, capsys) -> None:
    """`add-user` enables authentication, which opens a cluster to applications. It must not open the wrong one."""

    def cluster(verb: str, *arguments: str) -> tuple[int, str]:
        code, _, err = run_cli(capsys, TIMEOUT, "cluster", verb, str(copy), *arguments)
        return code, err

    def assert_refused(reason: str, *options: str) -> None:
        code, err = cluster("add-user", "bank", "--prefix=bank/", *options)
        assert code == 2, err
        assert reason in err, err
        assert (copy / "bank").exists() is False, err
        assert stray.auth.users() == (), err

    # A new member starts alone by mistake, and so founds a second cluster.
    copy = shutil.copytree(prod, tmp_path / "prod")
    root = UserFolder.read((prod / "root").as_uri())
    host = f"{NETWORK}.4:12379"
    cluster("add-member", f"d={host}", f"--config-dir={copy}", f"--data-dir={tmp_path}")

    # Its file keeps only the last entry of initial-cluster, which is the member itself.
    alone = tmp_path / "alone.yaml"
    alone.write_text(re.sub(r"(?<=initial-cluster: ).*,", "", (copy / "d/server.yaml").read_text()))

    with (
        Subprocess(*command(server_kind), f"--config-file={alone}"),
        coord.connect(f"https://{host}", tls=root.tls, timeout=60) as stray,
    ):
        stray.get("ready")

        # The folder's members are in two clusters. The stray one alone lacks three of them.
        assert_refused("different clusters", "--yes")
        assert_refused("not voters: a, b, c", "--yes", f"--endpoints={host}")

        # Once the folder lists only the stray member, the command still needs --yes, because that cluster has no users.
        for name in "abc":
            assert cluster("remove-member", name, f"--endpoints={host}") == (0, "")
        assert_refused("is new or has lost its users")
        assert cluster("add-user", "bank", "--prefix=bank/", "--yes")[0] == 0


def test_the_folder_is_the_only_setting(shop: str, capsys: pytest.CaptureFixture[str], monkeypatch) -> None:
    """With a folder as the endpoint, other variables for credentials are ignored, and such an option is an error."""
    monkeypatch.setenv("COORD_ENDPOINTS", shop)
    for name in ("COORD_USER", "COORD_CACERT", "ETCDCTL_USER"):
        monkeypatch.setenv(name, "must be ignored")

    assert run_cli(capsys, TIMEOUT, "put", "pears", "7")[0] == 0
    assert run_cli(capsys, "--cacert=x", "get", "pears")[0] == 2

    with coord.connect(timeout=PATIENCE) as client:
        assert client.user == "shop"
        assert client.namespace == b"shop/"
        assert client.range("pears").items[0].text == "7"

    # The console acts as the folder's user only if `certificate_user` allows it.
    for allowed in (False, True):
        with TestClient(Console(certificate_user=allowed, token="t" * 16), "http://localhost") as browser:
            page = browser.get("keys", params={"token": "t" * 16})
        assert page.is_success == allowed
        assert ("pears" in page.text) == allowed
        assert ("shop/</b>" in page.text) == allowed


@pytest.mark.parametrize("name", ["client.json", "ca.crt", "tls.crt", "tls.key"])
def test_an_incomplete_folder_is_an_error(prod: Path, name: str, tmp_path: Path) -> None:
    """One file is deleted from a copy of the user's folder. The error must name it."""
    (shutil.copytree(prod / "shop", tmp_path / "shop") / name).unlink()
    with pytest.raises(UsageError, match=name):
        coord.connect((tmp_path / "shop").as_uri())


@pytest.mark.parametrize(
    ("on_import", "in_main"),
    [("", "coord.configure(url)"), ("coord.configure(url or None); coord.default_client()", "")],
    ids=["configured", "used on import"],
)
def test_child_processes_inherit_the_folder(shop: str, on_import: str, in_main: str, tmp_path: Path, monkeypatch):
    """A program connects with the folder and holds a lock, which three kinds of child process then try to acquire.

    Each must find it "busy". A child that did not inherit the folder would fall back to memory:// and acquire it.
    """
    check_children(shop, on_import, in_main, "busy " * 3, tmp_path=tmp_path, monkeypatch=monkeypatch)


@pytest.mark.real_etcd
def test_etcdctl_works_with_the_files(prod: Path, shop: str) -> None:
    """etcdctl uses shop's certificate. It knows no namespace, so it needs the full key."""
    with coord.connect(shop, timeout=PATIENCE) as client:
        client.put("apples", "12")
        options = [f"--endpoints=https://{client.endpoints[0]}", "--cacert=ca.crt", "--cert=tls.crt", "--key=tls.key"]

    def get(key: str) -> subprocess.CompletedProcess[str]:
        arguments = [etcdctl(), *options, "get", key]
        return subprocess.run(arguments, cwd=prod / "shop", capture_output=True, text=True, check=False)

    assert get("shop/apples").stdout.split() == ["shop/apples", "12"]
    assert "permission denied" in get("outside").stderr
