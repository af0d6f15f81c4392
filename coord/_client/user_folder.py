"""Reads the folder that a ``file://`` URL names: a user's certificate, endpoints and namespace."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from urllib.parse import unquote

from coord._client.tls import Tls, read_file
from coord._core.keys import to_bytes
from coord.errors import UsageError

SCHEME: Final = "file://"
SETTINGS_FILE: Final = "client.json"


@dataclass(frozen=True, slots=True)
class UserFolder:
    """The contents of a folder from ``coord cluster add-user``.

    Attributes:
        url: The URL of the folder.
        endpoints: The members' client URLs, separated by commas.
        namespace: The default namespace.
        tls: The paths of the certificates and the key.
    """

    url: str
    endpoints: str
    namespace: bytes
    tls: Tls

    @classmethod
    def read(cls, url: str) -> UserFolder:
        """Read the folder.

        Raises:
            UsageError: If the path is relative, or a file is missing or malformed.
        """
        path = Path(re.sub(r"^/(?=[A-Za-z]:)", "", unquote(url.removeprefix(SCHEME))))  # file:///C:/ on Windows
        if not path.is_absolute():  # a child process may have another working directory
            raise UsageError(f"file:// needs the absolute path of a folder, such as file:///run/secrets/shop: {url!r}")
        content = read_file(path / SETTINGS_FILE)
        try:
            settings = json.loads(content)
            endpoints, namespace = ",".join(settings["endpoints"]), to_bytes(settings["namespace"])
        except (ValueError, KeyError, TypeError) as error:
            raise UsageError(f"{path / SETTINGS_FILE} must be JSON with endpoints and a namespace") from error
        if not all(each.startswith("https://") for each in endpoints.split(",")):
            raise UsageError(f"the endpoints in {path / SETTINGS_FILE} must be a list of https:// URLs")
        ca, cert, key = (path / name for name in ("ca.crt", "tls.crt", "tls.key"))
        for each in (ca, cert, key):
            read_file(each)
        return cls(url, endpoints, namespace, Tls(ca, cert, key))
