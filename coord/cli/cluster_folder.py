"""The folder that `coord cluster init` creates: two CAs in ``ca``, and a subfolder for each member and each user.

Members and users have separate CAs, so that an application can never act as a member. A subfolder with ``server.yaml``
belongs to a member, and one with ``client.json`` to a user.
"""

from __future__ import annotations

import json
import re
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from pathlib import Path, PurePosixPath
from typing import Any, Final

import yaml

from coord._client import address
from coord._client.user_folder import SETTINGS_FILE, UserFolder
from coord._system.files import sync_directory
from coord.cli import certificates
from coord.cli.certificates import write_private
from coord.errors import UsageError
from coord.server.config.urls import Url, parse_url

_SERVER_FILE: Final = "server.yaml"
_NAME: Final = re.compile(r"[a-z0-9_][a-z0-9_-]{0,49}")
_HOST_NAME: Final = re.compile(r"([a-z0-9_-]{1,63}\.)*(?!\d+$)[a-z0-9_-]{1,63}")
_MIN_MEMBERS: Final = 3
_MAX_PORT: Final = 65533


@dataclass(frozen=True, slots=True)
class Member:
    """A member's name and client URL. The next two ports are for its peers and its metrics."""

    name: str
    url: Url

    @classmethod
    def parse(cls, text: str) -> Member:
        """Parse NAME=HOST or NAME=HOST:PORT."""
        name, _, host = text.partition("=")
        try:
            url = parse_url(address.parse(f"https://{host}").endpoints[0].url)
        except ValueError as error:
            raise UsageError(f"a member must be NAME=HOST or NAME=HOST:PORT, not {text!r}: {error}") from error
        is_host = url.host not in ("0.0.0.0", "::") if url.host_is_ip else _HOST_NAME.fullmatch(url.host)
        if not is_host or set(host) & set(",@/%") or url.port > _MAX_PORT:
            raise UsageError(f"{host!r} must be a host name or IP address, with an optional port up to {_MAX_PORT}")
        return cls(name, url)

    @property
    def peer_url(self) -> Url:
        """The URL at which the other members reach this one."""
        return replace(self.url, port=self.url.port + 1)

    def shares_host(self, other: Member) -> bool:
        """Whether both are known to run on the same machine."""
        return self.url.host == other.url.host or (self.url.is_local and other.url.is_local)


@dataclass(frozen=True, slots=True)
class Directories:
    """Where members keep their files, on their own hosts."""

    config: PurePosixPath
    data: PurePosixPath


class ClusterFolder:
    """Reads and writes the folder. No method overwrites a key, and each can be repeated after an interruption."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._members_ca, self._users_ca = path / "ca" / "members", path / "ca" / "users"

    @classmethod
    def open(cls, path: Path) -> ClusterFolder:
        """Return an existing folder, after checking that it has the keys of the CAs."""
        for key in (path / "ca" / "members.key", path / "ca" / "users.key"):
            if not key.exists():
                raise UsageError(f"{key} is missing; name the folder that `coord cluster init` created")
        return cls(path)

    @classmethod
    def create(cls, path: Path, members: Sequence[Member], directories: Directories) -> list[PurePosixPath]:
        """Create the folder of a new cluster. Return the path that each member's server.yaml must have on its host."""
        if len(members) < _MIN_MEMBERS:
            raise UsageError("a cluster needs at least three members, so that it survives the loss of one")
        if path.exists():
            raise UsageError(f"{path} already exists")
        with tempfile.TemporaryDirectory(prefix=f".{path.name}-", dir=path.parent) as temporary:
            folder = cls(Path(temporary, "cluster"))
            certificates.create_ca(folder._members_ca)
            certificates.create_ca(folder._users_ca)
            folder.write_user("root", [str(each.url) for each in members], "")
            files = []
            for member in members:
                folder._check_member(member)
                files.append(folder._write_member(member, members, directories))
            folder.path.chmod(0o700)
            folder.path.rename(path)
        sync_directory(path.parent)
        return files

    def url(self, user: str) -> str:
        """Return the URL with which a user connects."""
        return (self.path / user).absolute().as_uri()

    def check_user(self, name: str) -> None:
        """Raise `UsageError` unless the name is free, or already belongs to an application."""
        self._check_name(name, taken_by=[_SERVER_FILE])

    def write_user(self, name: str, endpoints: Sequence[str], namespace: str) -> None:
        """Write a user's subfolder."""
        self._write_settings(name, endpoints, namespace)
        self._copy_ca(self._members_ca, self.path / name / "ca.crt")
        certificates.issue(self._users_ca, self.path / name / "tls", name)

    def add_member(self, member: Member, directories: Directories) -> PurePosixPath:
        """Write the subfolder of a member that joins, and add it to every user's endpoints. See `create`."""
        self._check_member(member)
        others = self._members()
        if not others:
            raise UsageError(f"{self.path} has no folder of a member to join")
        for name in self._names_with(SETTINGS_FILE):
            user = UserFolder.read(self.url(name))
            endpoints = dict.fromkeys([*user.endpoints.split(","), str(member.url)])
            self._write_settings(name, list(endpoints), user.namespace.decode())
        joining = {"join": ",".join(str(each.peer_url) for each in others), "initial-cluster-state": "existing"}
        return self._write_member(member, [*others, member], directories, **joining)

    def renew(self) -> Iterator[tuple[Path, datetime]]:
        """Renew the certificates of all members and users. Yield each file and its new expiry time."""
        members = self._names_with(_SERVER_FILE)
        for name in self._names_with("tls.crt"):
            ca = self._members_ca if name in members else self._users_ca
            yield self.path / name / "tls.crt", certificates.renew(ca, self.path / name / "tls")

    def _names_with(self, file: str) -> list[str]:
        # Not glob(), which skips a folder that was given to the server's user, so that it would not be renewed.
        return sorted(each.name for each in self.path.iterdir() if each.is_dir() and each / file in each.iterdir())

    def _members(self) -> list[Member]:
        found = []
        for name in self._names_with(_SERVER_FILE):
            file = self.path / name / _SERVER_FILE
            try:
                found.append(Member(name, parse_url(yaml.safe_load(file.read_bytes())["advertise-client-urls"])))
            except (yaml.YAMLError, KeyError, TypeError, ValueError) as error:
                raise UsageError(f"{file} must have one URL in advertise-client-urls") from error
        return found

    def _check_name(self, name: str, taken_by: Sequence[str]) -> None:
        if not _NAME.fullmatch(name):
            raise UsageError(f"a name must have 1 to 50 lowercase letters, digits, '-' or '_', not {name!r}")
        if name in ("ca", "root"):
            raise UsageError(f"the name {name} is reserved")
        if any((self.path / name / file).exists() for file in taken_by):
            raise UsageError(f"the cluster already has a member or user named {name}")

    def _check_member(self, member: Member) -> None:
        self._check_name(member.name, taken_by=[_SERVER_FILE, SETTINGS_FILE])
        for other in self._members():
            if other.url.host == member.url.host and abs(other.url.port - member.url.port) < 3:
                raise UsageError(
                    f"{other.name} and {member.name} share a host, and each uses three consecutive ports; "
                    "give them ports such as HOST:2379 and HOST:2389"
                )

    def _write_settings(self, user: str, endpoints: Sequence[str], namespace: str) -> None:
        text = json.dumps({"endpoints": endpoints, "namespace": namespace}, indent=2)
        write_private(self.path / user / SETTINGS_FILE, f"{text}\n".encode())

    def _write_member(
        self, member: Member, members: Sequence[Member], directories: Directories, **more: str
    ) -> PurePosixPath:
        folder = self.path / member.name
        # The peer port checks the caller's address. Debian resolves a host's own name to 127.0.1.1, so members on that
        # host call each other from 127.0.0.1.
        hosts = {member.url.host, "127.0.0.1", "::1"}
        certificates.issue(self._members_ca, folder / "tls", f"member {member.name}", sorted(hosts))
        self._copy_ca(self._members_ca, folder / "ca.crt")
        self._copy_ca(self._users_ca, folder / "users-ca.crt")
        if any(member.shares_host(other) for other in members if other != member):
            own = Directories(directories.config / member.name, directories.data / f"data-{member.name}")
        else:
            own = Directories(directories.config, directories.data / "data")
        text = yaml.safe_dump(_server_settings(member, members, own) | more, sort_keys=False)
        write_private(folder / _SERVER_FILE, text.encode())
        return own.config / _SERVER_FILE

    def _copy_ca(self, ca: Path, target: Path) -> None:
        write_private(target, ca.with_suffix(".crt").read_bytes())


def _server_settings(member: Member, members: Sequence[Member], directories: Directories) -> dict[str, Any]:
    url = member.url
    listen = url if url.host_is_ip or url.is_local else replace(url, host="0.0.0.0")
    metrics = [Url("http", listen.host, url.port + 2)]
    if url.host_is_ip and not url.is_local:
        metrics.append(Url("http", "127.0.0.1", url.port + 2))  # for the health check of the image
    tls = {
        "cert-file": str(directories.config / "tls.crt"),
        "key-file": str(directories.config / "tls.key"),
        "client-cert-auth": True,
    }
    return {
        "name": member.name,
        "data-dir": str(directories.data),
        "listen-client-urls": str(listen),
        "advertise-client-urls": str(url),
        "listen-peer-urls": str(replace(listen, port=member.peer_url.port)),
        "initial-advertise-peer-urls": str(member.peer_url),
        "listen-metrics-urls": ",".join(map(str, metrics)),
        "initial-cluster": ",".join(f"{each.name}={each.peer_url}" for each in members),
        "require-auth": True,
        "enable-grpc-gateway": False,  # it cannot identify users by their certificates
        "client-transport-security": tls | {"trusted-ca-file": str(directories.config / "users-ca.crt")},
        "peer-transport-security": tls | {"trusted-ca-file": str(directories.config / "ca.crt")},
    }
