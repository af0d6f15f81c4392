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
        self.times: dict[str, float] = {}
        self._warned: dict[str, float] = {}  # when the last warning was logged, by flag name

        client = config.client_security
        peer = config.peer_security
        self._files = {
            "cert-file": client.cert_file,
            "trusted-ca-file": client.trusted_ca_file,
            "client-crl-file": client.crl_file,
            "peer-cert-file": peer.cert_file,
            "peer-client-cert-file": peer.client_cert_file,
            "peer-trusted-ca-file": peer.trusted_ca_file,
            "peer-crl-file": peer.crl_file,
        }

        # The certificate, key and CA file that a connection loads together, by the flag name of each.
        client_files = (client.cert_file, client.key_file, client.trusted_ca_file)
        peer_files = (peer.cert_file, peer.key_file, peer.trusted_ca_file)
        self._loaded_with = {
            "cert-file": client_files,
            "trusted-ca-file": client_files,
            "peer-cert-file": peer_files,
            "peer-trusted-ca-file": peer_files,
            "peer-client-cert-file": (peer.client_cert_file, peer.client_key_file, peer.trusted_ca_file),
        }

    @property
    def peer_certificates(self) -> float:
        """The time at which the first certificate for the peer port expires, or 0 if there is none."""
        expiries = [expiry for flag, expiry in self.times.items() if flag.startswith("peer-") and "crl" not in flag]
        return min(expiries, default=0)

    def check(self) -> None:
        """Read the files again, and log a warning once a day for each one that needs renewing."""
        now = time.time()
        for flag, path in self._files.items():
            if path:
                self._update_time(flag, path)

        for flag, expiry in self.times.items():
            self._warn_if_due(flag, expiry, now)

    def _update_time(self, flag: str, path: str) -> None:
        """Read a file's expiry time, unless connections cannot use the file.

        While the files are unusable, as with a wrong key, connections use the previous ones and report that.
        """
        with contextlib.suppress(OSError, CertificateFileError):
            if flag in self._loaded_with:
                trial = PemFiles(*self._loaded_with[flag], lambda: ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
                trial.latest()

            expiry = _read_expiry(flag, path)
            if expiry is not None:
                self.times[flag] = expiry

    def _warn_if_due(self, flag: str, expiry: float, now: float) -> None:
        """Warn about a certificate that expires soon, or a revocation list that has expired."""
        if "crl" in flag:
            what = "a revocation list"
            notice_seconds = 0.0
        else:
            what = "a certificate"
            notice_seconds = _WARNING_SECONDS

        warned_recently = now - self._warned.get(flag, 0) <= _DAY_SECONDS
        if expiry - now >= notice_seconds or warned_recently:
            return

        self._warned[flag] = now
        state = "expires soon" if expiry > now else "has expired"
        _log.warning(
            f"{what} {state}; renew it",
            flag=f"--{flag}",
            path=self._files[flag],
            expiry=time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(expiry)),
        )


def _read_expiry(flag: str, path: str) -> float | None:
    """Return the Unix time at which a file expires; None for a revocation list without a date."""
    if "crl" in flag:
        date = read_revocation_list(path).next_update_utc
        return None if date is None else float(date.timestamp())

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(path)
    # The public API lists only CAs, and the `cryptography` package is optional.
    first: dict[str, Any] = ssl._ssl._test_decode_cert(path)  # type: ignore[attr-defined]  # private
    certificates = (first, *context.get_ca_certs())
    times = [ssl.cert_time_to_seconds(str(certificate["notAfter"])) for certificate in certificates]

    # A chain expires as soon as any of its certificates does, and a bundle of CAs only when all have.
    return max(times) if flag.endswith("ca-file") else min(times)
