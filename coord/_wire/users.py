"""Converts the requests and responses of etcd's authentication service."""

from __future__ import annotations

from coord._core.model import Access, AuthStatus, Permission
from coord._wire import auth_pb2, rpc_pb2
from coord._wire.convert import header


def auth_status(message: rpc_pb2.AuthStatusResponse) -> AuthStatus:
    """Convert the authentication status."""
    return AuthStatus(header(message.header), message.enabled, message.authRevision)


def user_add(name: str, password: str | None) -> rpc_pb2.AuthUserAddRequest:
    """Create the request to add a user. Without a password the user can only log in with a certificate."""
    return rpc_pb2.AuthUserAddRequest(
        name=name, password=password or "", options=auth_pb2.UserAddOptions(no_password=password is None)
    )


def users(message: rpc_pb2.AuthUserListResponse) -> tuple[str, ...]:
    """Convert the names of all users."""
    return tuple(message.users)


def roles(message: rpc_pb2.AuthRoleListResponse | rpc_pb2.AuthUserGetResponse) -> tuple[str, ...]:
    """Convert a list of role names."""
    return tuple(message.roles)


def permissions(message: rpc_pb2.AuthRoleGetResponse) -> tuple[Permission, ...]:
    """Convert the permissions of a role."""
    return tuple([Permission(Access(p.permType), p.key, p.range_end) for p in message.perm])


def grant(role: str, permission: Permission) -> rpc_pb2.AuthRoleGrantPermissionRequest:
    """Create the request to grant a permission to a role."""
    return rpc_pb2.AuthRoleGrantPermissionRequest(
        name=role,
        perm=auth_pb2.Permission(
            permType=permission.access.name,
            key=permission.key,
            range_end=permission.range_end,
        ),
    )


def revoke(role: str, key: bytes, range_end: bytes) -> rpc_pb2.AuthRoleRevokePermissionRequest:
    """Create the request to revoke a permission from a role."""
    return rpc_pb2.AuthRoleRevokePermissionRequest(role=role, key=key, range_end=range_end)
