"""coord auth, user and role: manage authentication, with the arguments of etcdctl."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import click

from coord._core.keys import EVERYTHING, as_text, describe_range
from coord._core.model import Access, Permission
from coord._wire.statuses import ROOT_ROLE_MISSING
from coord.cli import output
from coord.cli.options import Options
from coord.cli.parsing import Group, argument, from_key_option, prefix_option, range_end_argument
from coord.errors import RequestRefused

if TYPE_CHECKING:
    from coord import Client

auth = Group(help="Enable or disable authentication.")
user = Group(help="Manage users and their roles.")
role = Group(help="Manage roles and their permissions. Keys are absolute: --namespace does not apply.")

# Given the enum itself, the shell completion of click 8.2 would offer "Access.READ".
_ACCESS = {access.name.lower(): access for access in Access}

_user_argument = argument("name", help="Name of the user.")
_role_argument = argument("role_name", metavar="ROLE", help="Name of the role.")
_key_argument = argument("key", help="The key. --namespace does not apply.")
_interactive_option = click.option(
    "--interactive/--no-interactive",
    default=True,
    help="Prompt for the password. Otherwise, and without a terminal, it is read from standard input.",
)


@auth.command(example="coord user add root --new-user-password secret\ncoord auth enable")
@click.pass_obj
def enable(options: Options) -> None:
    """Enable authentication. The user root must exist, and is given the role root."""
    client = options.connect()
    try:
        client.auth.enable()
    except RequestRefused as refused:
        # The server requires the user root to have the role root. If only that is missing, grant it and try again.
        if refused.text != ROOT_ROLE_MISSING.text:
            raise
        _grant_root_role(client)
        client.auth.enable()
    output.line("Authentication enabled")


def _grant_root_role(client: Client) -> None:
    if "root" not in client.auth.roles():
        client.auth.add_role("root")
    client.auth.grant_role("root", "root")


@auth.command(example="coord auth disable --user root:secret")
@click.pass_obj
def disable(options: Options) -> None:
    """Disable authentication, which gives every client full access."""
    options.connect().auth.disable()
    output.line("Authentication disabled")


@auth.command(example="coord auth status")
@click.pass_obj
def status(options: Options) -> None:
    """Show whether authentication is enabled."""
    auth_status = options.connect().auth.status()
    if options.json:
        output.as_json({"enabled": auth_status.enabled, "authRevision": auth_status.revision})
    elif auth_status.enabled:
        output.line("Authentication is enabled")
    else:
        output.line("Authentication is disabled")


@user.command("add", example="echo secret | coord user add billing")
@argument("name", help="Name of the user, or NAME:PASSWORD.")
@_interactive_option
@click.option("--new-user-password", help="The password. Other users of this machine can see it.")
@click.option("--no-password", is_flag=True, help="The user can only authenticate with a client certificate.")
@click.pass_obj
def add_user(options: Options, name: str, interactive: bool, new_user_password: str | None, no_password: bool) -> None:
    """Add a user."""
    password = new_user_password
    if no_password and password is not None:
        raise click.UsageError("--no-password and --new-user-password cannot be used together")

    if password is None and not no_password:
        if ":" in name:
            name, password = name.split(":", 1)
        else:
            password = _read_password(name, interactive)
    if password == "":
        raise click.UsageError("the password is empty; use --no-password for a user who has a certificate")

    options.connect().auth.add_user(name, password)
    output.line(f"User {name} created")


def _read_password(name: str, interactive: bool) -> str:
    """Prompt for a password if that is allowed and there is a terminal. Otherwise read a line of standard input."""
    if interactive and sys.stdin.isatty():
        return str(click.prompt(f"Password of {name}", hide_input=True, confirmation_prompt=True, err=True))
    if password := sys.stdin.readline().rstrip("\r\n"):
        return password
    raise click.UsageError("there is no password on standard input")


@user.command("list", example="coord user list")
@click.pass_obj
def list_users(options: Options) -> None:
    """List the users."""
    _names(options, "user", options.connect().auth.users())


@user.command("get", example="coord user get shop --detail")
@_user_argument
@click.option("--detail", is_flag=True, help="Also show the permissions of the roles.")
@click.pass_obj
def get_user(options: Options, name: str, detail: bool) -> None:
    """List the roles of a user."""
    client = options.connect()
    roles = client.auth.user_roles(name)
    if detail:
        permissions: dict[str, Sequence[Permission]] = {}
        for role_name in roles:
            # The role root may do everything, whatever is stored for it. `_permissions` prints that.
            permissions[role_name] = () if role_name == "root" else client.auth.permissions(role_name)
        _permissions(options, permissions)
    else:
        _names(options, "role", roles)


@user.command(example="echo new-secret | coord user passwd shop")
@_user_argument
@_interactive_option
@click.pass_obj
def passwd(options: Options, name: str, interactive: bool) -> None:
    """Change the password of a user."""
    password = _read_password(name, interactive)
    options.connect().auth.change_password(name, password)
    output.line("Password updated")


@user.command("grant-role", example="coord user grant-role shop shop")
@_user_argument
@_role_argument
@click.pass_obj
def grant_role(options: Options, name: str, role_name: str) -> None:
    """Grant a role to a user."""
    options.connect().auth.grant_role(name, role_name)
    output.line(f"Role {role_name} is granted to user {name}")


@user.command("revoke-role", example="coord user revoke-role shop shop")
@_user_argument
@_role_argument
@click.pass_obj
def revoke_role(options: Options, name: str, role_name: str) -> None:
    """Revoke a role from a user."""
    options.connect().auth.revoke_role(name, role_name)
    output.line(f"Role {role_name} is revoked from user {name}")


@user.command("delete", example="coord user delete shop")
@_user_argument
@click.pass_obj
def delete_user(options: Options, name: str) -> None:
    """Delete a user. Its roles remain, because other users may have them."""
    auth = options.connect().auth
    roles = auth.user_roles(name)
    auth.delete_user(name)

    output.line(f"User {name} deleted")
    if name in roles:
        output.problem(f"The role {name} remains. If no other user needs it, run: coord role delete {name}")


@role.command("add", example="coord role add billing")
@_role_argument
@click.pass_obj
def add_role(options: Options, role_name: str) -> None:
    """Add a role."""
    options.connect().auth.add_role(role_name)
    output.line(f"Role {role_name} created")


@role.command("list", example="coord role list")
@click.pass_obj
def list_roles(options: Options) -> None:
    """List the roles."""
    _names(options, "role", options.connect().auth.roles())


@role.command("get", example="coord role get shop")
@_role_argument
@click.pass_obj
def get_role(options: Options, role_name: str) -> None:
    """List the permissions of a role."""
    _permissions(options, {role_name: options.connect().auth.permissions(role_name)})


@role.command("grant-permission", example="coord role grant-permission shop readwrite shop/ --prefix")
@_role_argument
@argument("access", type=click.Choice(list(_ACCESS), case_sensitive=False), help="What the role may do.")
@_key_argument
@range_end_argument
@prefix_option
@from_key_option
@click.pass_obj
def grant_permission(options: Options, /, role_name: str, access: str, **keys: Any) -> None:
    """Give a role access to a key or a range."""
    options.connect().auth.grant(role_name, access=_ACCESS[access], **keys)
    output.line(f"Role {role_name} updated")

    # This may come from an unset shell variable. It is not refused, because it is also the usual way to grant all keys.
    if not keys["key"] and (keys["prefix"] or keys["from_key"]):
        output.problem(f"coord role: warning: the key is empty, so {role_name} now has {access} access to all keys")


@role.command("revoke-permission", example="coord role revoke-permission shop shop/ --prefix")
@_role_argument
@_key_argument
@range_end_argument
@prefix_option
@from_key_option
@click.pass_obj
def revoke_permission(options: Options, /, role_name: str, **keys: Any) -> None:
    """Revoke a permission. The range must be the one that was granted."""
    options.connect().auth.revoke(role_name, **keys)
    output.line(f"Role {role_name} updated")


@role.command("delete", example="coord role delete shop")
@_role_argument
@click.pass_obj
def delete_role(options: Options, role_name: str) -> None:
    """Delete a role, and revoke it from all users."""
    options.connect().auth.delete_role(role_name)
    output.line(f"Role {role_name} deleted")


def _names(options: Options, kind: str, names: Sequence[str]) -> None:
    """Print the names of users or roles. `kind` is "user" or "role"."""
    if options.json:
        output.as_json({f"{kind}s": names})
    else:
        output.table((kind.upper(),), ((name,) for name in names))


def _permissions(options: Options, roles: Mapping[str, Sequence[Permission]]) -> None:
    """Print the permissions of roles, one in each row."""
    everything = [Permission(Access.READWRITE, key=EVERYTHING, range_end=EVERYTHING)]

    rows = []
    for name, permissions in roles.items():
        effective = everything if name == "root" else permissions  # the role root needs no permissions
        rows += [
            {
                "role": name,
                "access": permission.access.name.lower(),
                "key": as_text(permission.key),
                "range_end": as_text(permission.range_end),
                "keys": describe_range(permission.key, permission.range_end),
            }
            for permission in effective
        ]

    output.records(options.json, "permissions", rows, ("role", "access", "keys"))
