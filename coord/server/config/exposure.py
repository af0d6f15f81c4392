"""The rule that keeps a server closed by default.

A port that other machines can reach must check its callers, unless the operator has passed ``--insecure``. The peer
port does so with certificates, and the client port with certificates or authentication. The metrics port shows no data.

Whether authentication is enabled is stored with the data, so the server applies that part of the rule while it runs.
"""

from collections.abc import Iterable

from coord.server.config.security import Security
from coord.server.config.urls import parse_url

_TRUST_THE_NETWORK = (
    "If you trust the whole network, pass --insecure or set ETCD_INSECURE=true. "
    'With --config-file, put "insecure: true" into that file instead.'
)


def without_certificates(urls: Iterable[str], security: Security) -> list[str]:
    """Return the URLs at which other machines can connect without a trusted certificate."""
    return [
        str(url) for url in map(parse_url, urls) if not url.is_local and not (url.secure and security.verifies_clients)
    ]


def open_client_port(urls: Iterable[str]) -> str:
    """Return the error for client URLs that would check no caller."""
    return (
        f"without authentication, anyone who can reach {', '.join(urls)} could read and change all data. "
        "Require certificates, with https, --client-cert-auth and --trusted-ca-file. "
        "Or listen only on loopback until you have run `coord auth enable`. "
        f"{_TRUST_THE_NETWORK}"
    )


def open_peer_port(urls: Iterable[str]) -> str:
    """Return the error for peer URLs that would check no caller."""
    return (
        f"anyone who can reach {', '.join(urls)} could act as a member, and so read and change all data. "
        "Require certificates, with https, --peer-client-cert-auth and --peer-trusted-ca-file; "
        f"authentication does not protect the peer port. {_TRUST_THE_NETWORK}"
    )
