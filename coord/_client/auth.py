"""Users, roles and permissions of a cluster: ``client.auth``.

Keys in permissions are absolute: the client's namespace is not prepended.
"""

from __future__ import annotations

from typing import Any

from coord._client.caller import AsyncCaller
from coord._client.calls import change, no_result, query
from coord._core.durations import Timeout
from coord._core.misuse import Checked
from coord._core.model import DEFAULT, Access, AuthStatus, Permission
from coord._core.ops import span
from coord._core.process_local import ProcessLocal
from coord._wire import auth_pb2, convert, methods


def _roles(response: Any) -> tuple[str, ...]:
    return tuple(response.roles)


def _status(response: Any) -> AuthStatus:
    return AuthStatus(convert.header(response.header), response.enabled, response.authRevision)


def _permissions(response: Any) -> tuple[Permission, ...]:
    return tuple(Permission(Access(perm.permType), perm.key, perm.range_end) for perm in response.perm)


class AsyncAuth(Checked, ProcessLocal):
    """Manages users, roles and permissions: ``await client.auth.add_user("alice", "secret")``."""

    def __init__(self, caller: AsyncCaller) -> None:
        self._caller = caller

    async def enable(self, *, timeout: Timeout = DEFAULT) -> None:
        """Enable authentication. The user ``root`` with the role ``root`` must exist.

        Raises:
            OutcomeUnknown, RequestError, ClosedError: If the request fails.
        """
        await self._caller.run(change(methods.AUTH_ENABLE, no_result), timeout)

    async def disable(self, *, timeout: Timeout = DEFAULT) -> None:
        """Disable authentication, giving every client full access.

        Raises:
            OutcomeUnknown, RequestError, ClosedError: If the request fails.
        """
        await self._caller.run(change(methods.AUTH_DISABLE, no_result), timeout)

    async def status(self, *, timeout: Timeout = DEFAULT) -> AuthStatus:
        """Return whether authentication is enabled.

        Raises:
            Unsupported: If the server is older than etcd 3.5.
            RequestError, ClosedError: If the request fails.
        """
        return await self._caller.run(query(methods.AUTH_STATUS, _status), timeout)

    async def add_user(self, name: str, password: str | None = None, *, timeout: Timeout = DEFAULT) -> None:
        """Add a user. A user without a password can only authenticate with a client certificate.

        Raises:
            OutcomeUnknown, RequestError, ClosedError: If the request fails.
        """
        options = auth_pb2.UserAddOptions(no_password=password is None)
        call = change(methods.USER_ADD, no_result, name=name, password=password, options=options)
        await self._caller.run(call, timeout)

    async def delete_user(self, name: str, *, timeout: Timeout = DEFAULT) -> None:
        """Delete a user.

        Raises:
            OutcomeUnknown, RequestError, ClosedError: If the request fails.
        """
        await self._caller.run(change(methods.USER_DELETE, no_result, name=name), timeout)

    async def change_password(self, name: str, password: str, *, timeout: Timeout = DEFAULT) -> None:
        """Change a user's password and invalidate their tokens.

        Raises:
            OutcomeUnknown, RequestError, ClosedError: If the request fails.
        """
        await self._caller.run(change(methods.USER_CHANGE_PASSWORD, no_result, name=name, password=password), timeout)

    async def user_roles(self, name: str, *, timeout: Timeout = DEFAULT) -> tuple[str, ...]:
        """Return the roles of a user.

        Raises:
            RequestError, ClosedError: If the request fails.
        """
        return await self._caller.run(query(methods.USER_GET, _roles, name=name), timeout)

    async def users(self, *, timeout: Timeout = DEFAULT) -> tuple[str, ...]:
        """Return the names of all users.

        Raises:
            RequestError, ClosedError: If the request fails.
        """
        return await self._caller.run(query(methods.USER_LIST, lambda response: tuple(response.users)), timeout)

    async def grant_role(self, user: str, role: str, *, timeout: Timeout = DEFAULT) -> None:
        """Grant a role to a user.

        Raises:
            OutcomeUnknown, RequestError, ClosedError: If the request fails.
        """
        await self._caller.run(change(methods.USER_GRANT_ROLE, no_result, user=user, role=role), timeout)

    async def revoke_role(self, user: str, role: str, *, timeout: Timeout = DEFAULT) -> None:
        """Revoke a role from a user.

        Raises:
            OutcomeUnknown, RequestError, ClosedError: If the request fails.
        """
        await self._caller.run(change(methods.USER_REVOKE_ROLE, no_result, name=user, role=role), timeout)

    async def add_role(self, role: str, *, timeout: Timeout = DEFAULT) -> None:
        """Add a role.

        Raises:
            OutcomeUnknown, RequestError, ClosedError: If the request fails.
        """
        await self._caller.run(change(methods.ROLE_ADD, no_result, name=role), timeout)

    async def delete_role(self, role: str, *, timeout: Timeout = DEFAULT) -> None:
        """Delete a role and revoke it from all users.

        Raises:
            OutcomeUnknown, RequestError, ClosedError: If the request fails.
        """
        await self._caller.run(change(methods.ROLE_DELETE, no_result, role=role), timeout)

    async def permissions(self, role: str, *, timeout: Timeout = DEFAULT) -> tuple[Permission, ...]:
        """Return the permissions of a role.

        Raises:
            RequestError, ClosedError: If the request fails.
        """
        return await self._caller.run(query(methods.ROLE_GET, _permissions, role=role), timeout)

    async def roles(self, *, timeout: Timeout = DEFAULT) -> tuple[str, ...]:
        """Return the names of all roles.

        Raises:
            RequestError, ClosedError: If the request fails.
        """
        return await self._caller.run(query(methods.ROLE_LIST, _roles), timeout)

    async def grant(
        self,
        role: str,
        key: str | bytes,
        *,
        prefix: bool = False,
        from_key: bool = False,
        range_end: str | bytes | None = None,
        access: Access = Access.READWRITE,
        timeout: Timeout = DEFAULT,
    ) -> None:
        """Grant a role access to a key or a range.

        Raises:
            UsageError: If more than one of `prefix`, `from_key` and `range_end` is given.
            OutcomeUnknown, RequestError, ClosedError: If the request fails.
        """
        start, end = span(key, prefix=prefix, from_key=from_key, range_end=range_end)
        permission = auth_pb2.Permission(permType=access.name, key=start, range_end=end)
        await self._caller.run(change(methods.ROLE_GRANT_PERMISSION, no_result, name=role, perm=permission), timeout)

    async def revoke(
        self,
        role: str,
        key: str | bytes,
        *,
        prefix: bool = False,
        from_key: bool = False,
        range_end: str | bytes | None = None,
        timeout: Timeout = DEFAULT,
    ) -> None:
        """Revoke a permission. The range must be exactly the one that was granted.

        Raises:
            UsageError: If more than one of `prefix`, `from_key` and `range_end` is given.
            OutcomeUnknown, RequestError, ClosedError: If the request fails.
        """
        start, end = span(key, prefix=prefix, from_key=from_key, range_end=range_end)
        call = change(methods.ROLE_REVOKE_PERMISSION, no_result, role=role, key=start, range_end=end)
        await self._caller.run(call, timeout)
