"""The founding members of a new cluster."""

from random import Random
from typing import Any

from coord.server.config.server_config import ServerConfig
from coord.server.membership.founding import describe
from coord.server.peers.peer_pb2 import Newcomer


def founder(name: str, number: int, digest: bytes = b"", min_revision: int = 0, **flags: Any) -> Newcomer:
    """Return what a founder says about itself. Its ID is `number`, or random if that is 0."""
    flags.setdefault("initial_cluster", "a=http://a:1,b=http://b:1")
    config = ServerConfig(name=name, initial_advertise_peer_urls=[f"http://{name}:1"], **flags)
    newcomer = describe(Newcomer(digest=digest, min_revision=min_revision), config, Random())
    newcomer.member.ID = number or newcomer.member.ID
    return newcomer
