"""coord cluster: set up a secure cluster, or run one for tests."""

from __future__ import annotations

import shlex
import signal
import tempfile
from contextlib import ExitStack
from pathlib import Path, PurePosixPath
from typing import Final

import click

import coord
from coord._client.user_folder import UserFolder
from coord._core.model import Access, Permission
from coord._core.ops import span
from coord._core.waiting import Mailbox
from coord.cli import output
from coord.cli.options import Options
from coord.cli.parsing import Group
from coord.errors import Unavailable, UsageError
from coord.server.run.local_cluster import LocalCluster

_POLL_SECONDS: Final = 0.2

app = Group(help="Set up a secure cluster, or run one for tests.")


def _absolute(context: click.Context, option: click.Parameter, value: str) -> PurePosixPath:
    if not value.startswith("/"):
        raise click.BadParameter("it must be an absolute path on the members' hosts")
    return PurePosixPath(value)


_folder_argument = click.argument("folder", type=click.Path(path_type=Path), help="The folder of the cluster's keys.")
_config_dir_option = click.option(
    "--config-dir", default="/etc/coord", callback=_absolute, help="Where a member's folder is copied to on its host."
)
_data_dir_option = click.option(
    "--data-dir", default="/var/lib/coord", callback=_absolute, help="The parent of a member's data directory."
)


@app.command(example="coord cluster init prod a=a.example.com b=b.example.com c=c.example.com")
@_folder_argument
@click.argument("members", metavar="NAME=HOST[:PORT]...", nargs=-1, required=True, help="At least three members.")
@_config_dir_option
@_data_dir_option
def init(folder: Path, members: tuple[str, ...], config_dir: PurePosixPath, data_dir: PurePosixPath) -> None:
    """Create the certificates and configuration of a new cluster.

    This works offline. A member serves clients on PORT (2379), its peers on the next port, and metrics on the one after
    that. Keep FOLDER private: it gives full access to the cluster.
    """
    from coord.cli.cluster_folder import ClusterFolder, Directories, Member

    parsed = [Member.parse(each) for each in members]
    files = ClusterFolder.create(folder, parsed, Directories(config_dir, data_dir))
    output.line(f"Created {folder}. Keep it private, and back it up.")
    for member, file in zip(parsed, files, strict=True):
        _show_start(folder / member.name, member.url.host, file)
    output.line("When all members are running, enable authentication by adding the first application:")
    output.line(f"  coord cluster add-user {shlex.quote(str(folder))} NAME --prefix NAME/")


def _show_start(folder: Path, host: str, file: PurePosixPath) -> None:
    output.line(f"Copy the files in {folder} to {file.parent} on {host}, and run there:")
    output.line(f"  coord server --config-file {shlex.quote(str(file))}")


@app.command(example="coord cluster add-user prod shop --prefix shop/")
@_folder_argument
@click.argument("name", help="Name of the user and of its role.")
@click.option("--prefix", required=True, help="The keys that the user may read and write. It must end in a slash.")
@click.pass_obj
def add_user(options: Options, folder: Path, name: str, prefix: str) -> None:
    """Give an application a certificate and access to one prefix.

    The cluster must be running. The first call enables authentication.
    """
    from coord.cli.cluster_folder import ClusterFolder

    if not prefix.endswith("/"):
        raise UsageError(f"--prefix must end in a slash, or {prefix!r} would also cover {prefix + '2/'!r}")
    cluster = ClusterFolder.open(folder)
    cluster.check_user(name)
    with coord.connect(cluster.url("root"), timeout=options.timeout) as client:
        _add_to_server(client, name, prefix)
    # Only now, because any certificate has full access while authentication is disabled.
    cluster.write_user(name, UserFolder.read(cluster.url("root")).endpoints.split(","), prefix)
    output.line(f"User {name} may read and write {prefix}")
    output.line(f"Copy {folder / name} to the application's host, and set its path there:")
    output.line(f"  export COORD_ENDPOINTS=file:///run/secrets/{name}")


def _add_to_server(client: coord.Client, name: str, prefix: str) -> None:
    auth = client.auth
    users, roles = auth.users(), auth.roles()
    if name in users and set(auth.user_roles(name)) - {name}:
        raise UsageError(f"the user {name} already exists with other roles")
    if name in roles and set(auth.permissions(name)) - {Permission(Access.READWRITE, *span(prefix, prefix=True))}:
        raise UsageError(f"the role {name} already exists with other permissions")
    for each in ("root", name):
        if each not in roles:
            auth.add_role(each)
        if each not in users:
            auth.add_user(each)
        auth.grant_role(each, each)
    auth.grant(name, prefix, prefix=True)
    auth.enable()


@app.command(example="coord cluster add-member prod d=d.example.com")
@_folder_argument
@click.argument("member", metavar="NAME=HOST[:PORT]", help="The new member.")
@_config_dir_option
@_data_dir_option
def add_member(folder: Path, member: str, config_dir: PurePosixPath, data_dir: PurePosixPath) -> None:
    """Create the certificate and configuration of another member.

    This works offline. The member joins the cluster when it is started.
    """
    from coord.cli.cluster_folder import ClusterFolder, Directories, Member

    parsed = Member.parse(member)
    file = ClusterFolder.open(folder).add_member(parsed, Directories(config_dir, data_dir))
    _show_start(folder / parsed.name, parsed.url.host, file)
    output.line("Each user's client.json now lists the new member. Copy it to the application before its next start.")


@app.command(example="coord cluster renew prod")
@_folder_argument
def renew(folder: Path) -> None:
    """Renew the certificates of all members and users.

    This works offline. The keys stay the same, and the old certificates remain valid until they expire.
    """
    from coord.cli.cluster_folder import ClusterFolder

    for file, expiry in ClusterFolder.open(folder).renew():
        output.line(f"{file} is valid until {expiry:%Y-%m-%d}")
    output.line("Copy each tls.crt over the old one. Members and applications load it without a restart.")


@app.command(example="coord cluster start --size 3 --port 2379")
@click.option("--size", default=3, help="Number of members, 1 to 9.")
@click.option(
    "--port",
    type=click.IntRange(min=1, max=65000),
    default=2379,
    help="Client port of the first member; each additional member adds 10.",
)
@click.option("--data-dir", type=click.Path(path_type=Path), help="Data directory; temporary by default.")
def start(size: int, port: int, data_dir: Path | None) -> None:
    """Run a test cluster on this machine until Ctrl-C.

    A member that exits is reported, and is not restarted. Exit status 1 once all have exited.
    """
    with ExitStack() as stack:
        # Handle SIGTERM like Ctrl-C, so that the members are stopped and the directory is deleted.
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        directory = data_dir or Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="coord-cluster-")))
        cluster = stack.enter_context(LocalCluster(directory, size, port=port))
        processes = {member.name: member.process for member in cluster.members if member.process}
        output.table(
            ("NAME", "ENDPOINT", "PID"),
            ((member.name, member.client_url, str(processes[member.name].pid)) for member in cluster.members),
        )
        output.line(f"export COORD_ENDPOINTS={cluster.url}")
        _report_exits(cluster)
        raise Unavailable("all members have exited")


def _report_exits(cluster: LocalCluster) -> None:
    """Report each member that exits. Returns when none is left."""
    running = list(cluster.members)
    while running:
        Mailbox().wait(_POLL_SECONDS)
        for member in [each for each in running if not each.running]:
            running.remove(member)
            output.problem(f"coord cluster: {member.describe_exit()}")
            output.problem(f"coord cluster: {len(running)} of {len(cluster.members)} members are running")
