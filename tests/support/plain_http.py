"""Plain HTTP requests to a server's port."""

from contextlib import closing
from http.client import HTTPConnection


def fetch(address: str, path: str, body: str | None = None) -> tuple[int, str]:
    """Status and body of the response; status 0 if nothing is listening."""
    with closing(HTTPConnection(address, timeout=30)) as connection:
        try:
            connection.request("GET" if body is None else "POST", path, body)
        except ConnectionRefusedError:
            return 0, ""
        response = connection.getresponse()
        return response.status, response.read().decode()
