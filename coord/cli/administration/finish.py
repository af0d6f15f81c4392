"""coord snapshot finish: check a restored server, raise its counters, and remove the mark of the restore."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from coord._client.user_folder import SCHEME, UserFolder
from coord._core.restore_mark import MARK_LEASE
from coord.cli import output
from coord.cli.administration.restored_counters import find_counters, in_namespace, raise_counters, resolve
from coord.cli.options import Options
from coord.cli.parsing import MAX_INT64, Command
from coord.errors import LeaseNotFound, PermissionDenied

if TYPE_CHECKING:
    from coord import Client
    from coord.cli.secure_cluster.cluster_folder import ClusterFolder

_CLUSTER_CHECKS: Final = ("connectivity", "quorum", "cluster-id", "hash", "alarm", "disk", "authentication")


class _Assignment(click.ParamType):  # type: ignore[type-arg]  # not generic in click 8.2
    name = "NAME=NUMBER"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> tuple[str, int]:
        name, _, number = value.rpartition("=")  # a counter's name may contain "="
        if not name or not number.isdecimal():
            self.fail(f"{value!r} is not a counter's name and a number, such as orders=4711", param, ctx)
        return name, int(number)


@click.command(cls=Command, example="coord snapshot finish --counter orders=4711 --keep-others --highest-token 0")
@click.option(
    "--counter",
    "listed",
    type=_Assignment(),
    multiple=True,
    help="Raise a listed counter to at least NUMBER, the highest ID that it may have issued. It can be repeated.",
)
@click.option(
    "--new-counter",
    "new",
    type=(str, _Assignment()),
    metavar="NAMESPACE NAME=NUMBER",
    multiple=True,
    help="The same for a counter that is newer than the data. Give '' for no namespace.",
)
@click.option("--keep-others", is_flag=True, help="Accept the values of all other counters.")
@click.option(
    "--highest-token",
    type=click.IntRange(min=0, max=MAX_INT64),
    help="The highest fencing token in your databases, or 0 if they store none.",
)
@click.pass_obj
def finish(
    options: Options,
    listed: Sequence[tuple[str, int]],
    new: Sequence[tuple[str, tuple[str, int]]],
    keep_others: bool,
    highest_token: int | None,
) -> None:
    """Check a restored server or cluster, and raise its counters.

    Run this after every restore or recovery, on the bundled server or on etcd, before you start the applications. Until
    it has succeeded, `coord doctor` reports an error. Without options, it lists the counters of all namespaces, and
    says what it needs to know. It never lowers a counter, and can be repeated.
    """
    client = options.connect()
    folder = _cluster_folder(options)

    _check_one_cluster(client, folder, options.timeout)
    is_unfinished = client.lease.time_to_live(MARK_LEASE).exists
    revision = client.range("coord/", count_only=True).header.revision
    _check_has_restored_data(client, folder, revision, is_marked=is_unfinished)

    # The mark stands for all namespaces, so only a user who can see all of their counters may remove it.
    with in_namespace(client, b"") as whole_store:
        users = None if whole_store.namespace else _users(client)
        found = find_counters(client, nested=False) if users is None else find_counters(whole_store, nested=True)

    numbers = resolve(found, listed, new)
    if results := raise_counters(client, found, numbers):
        rows = ((str(name), str(before), str(after) if name in numbers else "") for name, before, after in results)
        output.table(("COUNTER", "FOUND", "NOW"), rows)
    if is_unfinished and not new:
        output.problem("Note: a counter that is newer than the data is not listed. Raise it with --new-counter.")
    if users:
        output.line(f"Users: {', '.join(users)}")
        output.line("Repeat any deletion of a user, and any change of a password or role, that is newer than the data.")

    problems = list(_check_tokens(revision, highest_token, is_required=is_unfinished))
    if is_unfinished and not keep_others and (undecided := set(found) - set(numbers)):
        problems.append(
            f"Counters without a number: {len(undecided)}. For each that issues IDs, pass --counter NAME=NUMBER with "
            "the highest ID that it may have issued. Pass --keep-others for the rest."
        )
    if is_unfinished and users is None:
        problems.append("This user cannot see the other namespaces and users. Run the command as root.")
    if folder is not None and users is not None:
        problems += _check_users(client, folder, users)
    if problems:
        raise click.ClickException("\n* ".join(["the restore is not finished.", *map(output.printable, problems)]))

    if not is_unfinished:
        output.line("The checks have passed. No restore was marked as unfinished.")
        return
    with suppress(LeaseNotFound):  # another run has just finished it
        client.lease.revoke(MARK_LEASE)
    output.line("The restore is finished. Start the applications.")


def _cluster_folder(options: Options) -> ClusterFolder | None:
    """Return the folder from `coord cluster init`, if the endpoints name a user's folder inside one."""
    if not options.endpoints or not options.endpoints.startswith(SCHEME):
        return None

    path = Path(str(UserFolder.read(options.endpoints).tls.cert)).parents[1]
    if not (path / "ca" / "members.key").exists():
        return None

    from coord.cli.secure_cluster.cluster_folder import ClusterFolder

    return ClusterFolder.open(path)


def _check_one_cluster(client: Client, folder: ClusterFolder | None, timeout: float) -> None:
    """Fail unless all endpoints respond, and belong to one healthy cluster that has all members of the folder."""
    findings = [finding for finding in client.doctor(timeout=timeout) if finding.check in _CLUSTER_CHECKS]
    output.findings(findings)

    # A silent endpoint could belong to another cluster. Other members may just be out of this machine's reach.
    if any(finding.severity == "error" or finding.check == "connectivity" for finding in findings):
        raise click.ClickException(
            "the restore is not finished, because of the problems above. If the members are still starting, try again"
        )

    if folder is not None:
        voters = {member.name for member in client.members() if not member.learner}
        if missing := [name for name in folder.members() if name not in voters]:
            raise click.ClickException(
                f"the cluster lacks these members of {folder.path}: {', '.join(missing)}. "
                "Install the current files on all hosts, and restore again"
            )


def _check_has_restored_data(client: Client, folder: ClusterFolder | None, revision: int, *, is_marked: bool) -> None:
    """Fail if the revision shows that the server has started without the restored data."""
    from coord.server.snapshot.restore import REVISION_BUMP

    if folder is not None and folder.is_etcd():
        from coord.cli.secure_cluster.cluster_etcd import check_restored  # needs the extra for TLS

        check_restored(folder.path, revision)

    # Only on the bundled server does every restore raise the revision. Another team may have restored an etcd.
    if not is_marked and revision < REVISION_BUMP and _is_bundled(client):
        raise click.ClickException(
            "this server has never been restored. Check that it is the right server, and that it uses the data "
            "directory that you restored. In a cluster, every member must list the one that has the data"
        )


def _is_bundled(client: Client) -> bool:
    try:
        return bool(client.status().coord_version)
    except PermissionDenied:  # only etcd can refuse its status to a user
        return False


def _users(client: Client) -> list[str] | None:
    """Return the names of all users, or None if the client's user is not an administrator."""
    try:
        return list(client.auth.users())
    except PermissionDenied:
        return None


def _check_tokens(revision: int, highest_token: int | None, *, is_required: bool) -> Iterator[str]:
    """Check that the next fencing token, which is the next revision, exceeds the applications' highest one."""
    from coord.server.snapshot.restore import REVISION_BUMP

    if highest_token is None:
        if is_required:
            yield (
                "Pass --highest-token with the highest fencing token in your databases, or 0 if they store none. "
                "For fence(), it is the result of `SELECT max(token) FROM coord_fences`."
            )
    elif revision < highest_token:
        yield (
            f"New fencing tokens start at {revision + 1}, so a database that has seen {highest_token} would reject "
            "every holder. Correct any wrong clock, save the present data to a new file with `coord snapshot save`, "
            f"and restore that file with --bump-revision={highest_token - revision + REVISION_BUMP}."
        )


def _check_users(client: Client, folder: ClusterFolder, users: Sequence[str]) -> Iterator[str]:
    """Check that each application of the folder can log in. None is added, because its access may be withdrawn."""
    from coord.cli.secure_cluster.cluster_admin import has_authentication

    applications = folder.applications()
    if strangers := [user for user in users if user != "root" and user not in applications]:
        output.problem(f"Warning: these users have no folder in {folder.path}: {', '.join(strangers)}")

    is_enabled = has_authentication(client)
    for name, prefix in applications.items():
        if name in users and is_enabled:
            continue

        problem = "authentication is disabled" if name in users else "the data has no such user"
        access = ["--prefix", prefix] if prefix else ["--all-keys"]
        command = shlex.join(["coord", "cluster", "add-user", str(folder.path), name, *access])
        yield f"{name} cannot log in, because {problem}. Run `{command}`, or delete its folder if it is retired."
