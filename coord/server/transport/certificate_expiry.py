"""Reports when a server's certificates and revocation lists expire. Expired peer certificates split a cluster."""

from __future__ import annotations

import contextlib
import ssl
import time
from typing import Any, Final

from coord.server.config.server_config import ServerConfig
from coord.server.runtime.logs import logger
from coord.server.transport.certificates import CertificateFileError, PemFiles, read_revocation_list

_log = logger(__name__)

CHECK_SECONDS: Final = 60.0
_DAY_SECONDS: Final = 86400.0
_WARNING_SECONDS: Final = 30 * _DAY_SECONDS


class CertificateExpiry:
    """The expiry times of the files that a server uses.

    Attributes:
        times: Unix times by flag name, such as "peer-cert-file", as of the last `check`.
    """

    def __init__(self, config: ServerConfig) -> None:
        """Generated certificates are left out, because they are not in `config` yet and nothing verifies them."""
        client, peer = config.client_security, config.peer_security
        self.times: dict[str, float] = {}
        self._files = {
            "cert-file": client.cert_file,
            "trusted-ca-file": client.trusted_ca_file,
            "client-crl-file": client.crl_file,
            "peer-cert-file": peer.cert_file,
            "peer-client-cert-file": peer.client_cert_file,
            "peer-trusted-ca-file": peer.trusted_ca_file,
            "peer-crl-file": peer.crl_file,
        }
        client_files, peer_files = ((each.cert_file, each.key_file, each.trusted_ca_file) for each in (client, peer))
        self._loaded_with = {
            "cert-file": client_files,
            "trusted-ca-file": client_files,
            "peer-cert-file": peer_files,
            "peer-trusted-ca-file": peer_files,
            "peer-client-cert-file": (peer.client_cert_file, peer.client_key_file, peer.trusted_ca_file),
        }
        self._warned: dict[str, float] = {}

    @property
    def peer_certificates(self) -> float:
        """The time at which the first certificate for the peer port expires, or 0 if there is none."""
        return min((at for flag, at in self.times.items() if flag.startswith("peer-") and "crl" not in flag), default=0)

    def check(self) -> None:
        """Read the files again, and log a warning once a day for each one that needs renewing."""
        now = time.time()
        for flag, path in self._files.items():
            # While the files are unusable, as with a wrong key, connections use the previous ones and report that.
            with contextlib.suppress(OSError, CertificateFileError):
                if path and flag in self._loaded_with:
                    PemFiles(*self._loaded_with[flag], lambda: ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)).latest()
                if path and (expiry := _read_expiry(flag, path)) is not None:
                    self.times[flag] = expiry
        for flag, expiry in self.times.items():
            is_list = "crl" in flag
            if expiry - now < (0 if is_list else _WARNING_SECONDS) and now - self._warned.get(flag, 0) > _DAY_SECONDS:
                self._warned[flag] = now
                what = "a revocation list" if is_list else "a certificate"
                _log.warning(
                    f"{what} {'expires soon' if expiry > now else 'has expired'}; renew it",
                    flag=f"--{flag}",
                    path=self._files[flag],
                    expiry=time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(expiry)),
                )


def _read_expiry(flag: str, path: str) -> float | None:
    if "crl" in flag:
        date = read_revocation_list(path).next_update_utc
        return None if date is None else float(date.timestamp())
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(path)
    # The public API lists only CAs, and the `cryptography` package is optional.
    first: dict[str, Any] = ssl._ssl._test_decode_cert(path)  # type: ignore[attr-defined]  # private
    times = [ssl.cert_time_to_seconds(str(each["notAfter"])) for each in (first, *context.get_ca_certs())]
    # A chain is valid until its first certificate expires, and a bundle of CAs until its last one does.
    return max(times) if flag.endswith("ca-file") else min(times)
