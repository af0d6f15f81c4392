"""The requests that `coord cluster` sends to a running cluster, as root."""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

import coord
from coord._core.model import Access, Permission
from coord._core.ops import span
from coord.cli import output
from coord.errors import RequestError, Unsupported, UsageError


def connect(endpoints: Sequence[str], tls: coord.Tls, timeout: float) -> coord.Client:
    """Return a client for the endpoints that respond, and warn about the others.

    Raises:
        UsageError: If they belong to different clusters.
        RequestError: If none responds.
    """

    def cluster_id(url: str) -> int | RequestError:
        with coord.connect(url, tls=tls, timeout=timeout) as client:
            try:
                return client.status().header.cluster_id
            except RequestError as error:
                return error

    with ThreadPoolExecutor() as pool:
        results = dict(zip(endpoints, pool.map(cluster_id, endpoints), strict=True))
    ids = {url: each for url, each in results.items() if isinstance(each, int)}
    errors = {url: each for url, each in results.items() if isinstance(each, RequestError)}
    if not ids:
        raise errors[endpoints[0]]
    for url, error in errors.items():
        output.problem(f"Warning: {url} does not respond: {error}")
    if len(set(ids.values())) > 1:
        found = ", ".join(f"{url} to {each:x}" for url, each in ids.items())
        raise UsageError(
            f"the endpoints belong to different clusters: {found}. "
            "Stop the members of the wrong ones, move their data directories aside, and start them again"
        )
    return coord.connect(",".join(ids), tls=tls, timeout=timeout)


def has_authentication(client: coord.Client) -> bool:
    """Return whether authentication is enabled. etcd 3.4 only reveals whether it can be, which requires root."""
    try:
        return client.auth.status().enabled
    except Unsupported:
        return "root" in client.auth.users()


def check_voters(client: coord.Client, names: Sequence[str]) -> None:
    """Raise `UsageError` unless all these members vote."""
    voters = {each.name for each in client.members() if not each.learner}
    if missing := [name for name in names if name not in voters]:
        raise UsageError(
            f"authentication was not enabled, because these members are not voters: {', '.join(missing)}. "
            "Start them and check their logs, or remove them with `coord cluster remove-member`"
        )


def add_user(client: coord.Client, name: str, prefix: str) -> None:
    """Create a user with access to one prefix, and enable authentication."""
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
