"""Adds a revocation list to the folder of `coord cluster init`, as the guide describes."""

from pathlib import Path

from coord.cli.secure_cluster import certificates
from tests.e2e.support.guides import code_blocks
from tests.support.authority import revocation_list


def revoke_a_certificate(prod: Path) -> None:
    """Issue a second certificate for root into ``leaked``, next to `prod`, and revoke it for all members."""
    certificates.issue(prod / "ca/users", prod.parent / "leaked/tls", "root")
    revoked = revocation_list(prod / "ca/users.crt", prod.parent / "leaked/tls.crt")
    for file in prod.glob("*/server.yaml"):
        file.with_name("users.crl").write_bytes(revoked)
        file.write_text(file.read_text() + code_blocks("security.md", "Revoke a certificate")[0])


def request_version(host: str, user: str) -> str:
    """Return a command that prints the HTTP status for the certificate in the folder `user`, or 000 if refused."""
    files = f"--cacert prod/root/ca.crt --cert {user}/tls.crt --key {user}/tls.key"
    return f"curl -s --max-time 60 -o /dev/null -w '%{{http_code}}' {files} https://{host}:2379/version || true"
