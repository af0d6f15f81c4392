"""The rule for founding a cluster. It does no I/O; `first_start` polls the other founders and syncs the record.

A cluster is founded only when all listed members have the same list and token, and each is empty or holds the same
restored snapshot. "I am empty" can be out of date, so the founders also agree on a record of their directory IDs:

1. The founder with the lowest ID writes the record, and the others copy it. Each syncs it before reporting it.
2. A founder begins to vote when, in one round of polling, all the others report the record that it had before the
   round, or when it finds a running cluster whose record lists its directory.
3. Until then, it replaces its record whenever the responses call for another one, for example after a lost disk.

Two founders cannot begin under different records that list them both. Each keeps its record from the start of its last
round on, so the one whose last round began later would have seen the other's record.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha256
from random import Random

from coord._wire.rpc_pb2 import Member
from coord.server.config.server_config import ServerConfig
from coord.server.peers.identity import MemberIdentity, new_member_id
from coord.server.peers.peer_pb2 import Founding, Newcomer


class Waiting(Exception):
    """This server cannot become a member yet. The message says what it is waiting for."""


@dataclass(frozen=True, slots=True)
class Membership:
    """A new member's identity and cluster.

    Attributes:
        identity: The identity of this member.
        members: All members, including this one.
        founding: The founding record, if this member is a founder.
        has_state: True if it has the cluster's initial state. Otherwise it needs a snapshot.
    """

    identity: MemberIdentity
    members: Sequence[Member]
    founding: Founding | None = None
    has_state: bool = False


def describe(stored: Newcomer, config: ServerConfig, random: Random) -> Newcomer:
    """Complete the stored state of a directory with the configuration and an ID.

    The stored ID is kept only together with a founding record, under which the other founders may have begun. Any other
    directory gets a new one, because it may be a disk image of a machine that has since voted under the stored ID.
    """
    founders = []  # empty tells the others that this server does not found with them
    if config.may_found and not stored.alone:
        founders = sorted(map(address_of, config.members().values()))
    member_id = stored.member.ID if stored.founding.members else new_member_id(random)

    return Newcomer(
        member=Member(ID=member_id, name=config.name, peerURLs=sorted(config.initial_advertise_peer_urls)),
        digest=stored.digest,
        min_revision=stored.min_revision,
        founding=stored.founding,
        alone=stored.alone,
        token=config.initial_cluster_token,
        founders=founders,
        join=config.may_join,
    )


def address_of(urls: Sequence[str]) -> str:
    """Return the string that identifies a founder. Names cannot be compared, because discovery does not supply them."""
    return ",".join(sorted(urls))


def next_record(own: Newcomer, others: Mapping[str, Newcomer | None], now: float) -> Founding:
    """Return the record that this founder must hold, given the other founders' responses by address.

    Raises:
        Waiting: If a founder is missing or disagrees, or the record has not been written yet.
    """
    if missing := [address for address, other in others.items() if other is None]:
        raise Waiting(
            f"no response from {', '.join(missing)}. A cluster is founded only when all its members are running; "
            "if a machine is gone for good, remove it from --initial-cluster on the others"
        )

    founders = [own]
    for address, other in others.items():
        assert other is not None
        if problem := _disagreement(address, other, founders):
            raise Waiting(f"{address} {problem}")
        founders.append(other)

    # The founder with the lowest ID writes the record. It stays valid while it describes the same founders and data.
    founders.sort(key=lambda founder: founder.member.ID)
    writer = founders[0]
    wanted = _record(founders, now)
    written = writer.founding
    if (written.token, written.members, written.digest) == (wanted.token, wanted.members, wanted.digest):
        return written
    if writer is own:
        return wanted
    raise Waiting("the members have not agreed on the founding yet")


def _disagreement(address: str, other: Newcomer, founders: list[Newcomer]) -> str:
    """Return why `other` cannot found a cluster with `founders`, the first of which is this one, or an empty string."""
    own = founders[0]
    if not other.founders:
        return "waits for a running cluster: it has --join or --initial-cluster-state=existing"
    if other.founders != own.founders:
        return f"has a different --initial-cluster: {', '.join(other.founders)}"
    if other.token != own.token:
        return "has a different --initial-cluster-token"
    if address_of(other.member.peerURLs) != address:
        return f"leads to the server that advertises {address_of(other.member.peerURLs)}"
    if any(other.member.ID == founder.member.ID for founder in founders):
        return "has a copy of another member's data directory; give it an empty one"
    if other.digest and any(founder.digest not in (b"", other.digest) for founder in founders):
        return "was restored from a different snapshot than another member; keep one, and move the other aside"
    return ""


def _record(founders: list[Newcomer], now: float) -> Founding:
    """Return a new founding record for these founders."""
    digest = max(founder.digest for founder in founders)  # of the restored snapshot; empty if no founder has one
    revision = 0
    if digest:
        # The clock makes the revision exceed those of the old cluster, even if an old snapshot is restored twice.
        revision = max(int(now * 1_000_000), *(founder.min_revision for founder in founders))

    members = [founder.member for founder in founders]
    return Founding(token=founders[0].token, members=members, digest=digest, revision=revision)


def founded(own: Newcomer, record: Founding) -> Membership:
    """Return the membership of a founder under `record`."""
    record_hash = sha256(record.SerializeToString(deterministic=True)).digest()
    cluster_id = int.from_bytes(record_hash[:8], "big")
    identity = MemberIdentity(cluster_id, own.member.ID)
    # A founder without the restored snapshot of the record gets it from the others.
    return Membership(identity, record.members, record, has_state=own.digest == record.digest)


def found_alone(own: Newcomer, now: float) -> Membership:
    """Return the membership of the only member of a new cluster."""
    return founded(own, _record([own], now))
