"""Enables authentication on a server, with two users."""

from coord import Client
from coord._wire import auth_pb2, methods, rpc_pb2
from tests.support.raw_calls import raw_call


def enable_auth(client: Client) -> None:
    """Create the users root and reader. reader may access the prefix "open/"."""
    permission = auth_pb2.Permission(permType=auth_pb2.Permission.READWRITE, key=b"open/", range_end=b"open0")
    raw_call(client, methods.ROLE_ADD, rpc_pb2.AuthRoleAddRequest(name="root"))
    raw_call(client, methods.ROLE_ADD, rpc_pb2.AuthRoleAddRequest(name="some"))
    raw_call(
        client, methods.ROLE_GRANT_PERMISSION, rpc_pb2.AuthRoleGrantPermissionRequest(name="some", perm=permission)
    )

    for user, role in (("root", "root"), ("reader", "some")):
        raw_call(client, methods.USER_ADD, rpc_pb2.AuthUserAddRequest(name=user, password="secret"))
        raw_call(client, methods.USER_GRANT_ROLE, rpc_pb2.AuthUserGrantRoleRequest(user=user, role=role))

    raw_call(client, methods.AUTH_ENABLE, rpc_pb2.AuthEnableRequest())
