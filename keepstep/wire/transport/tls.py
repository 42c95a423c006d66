"""Mutual TLS contexts built from the user's certificate files, and one-line explanations of TLS errors.

Both ends present a certificate from the same authority. The controller's host name is verified because the
user supplies it. Nodes are identified by address and token, so only the authority is checked between them.
"""

from __future__ import annotations

import contextlib
import functools
import os
import ssl
from collections.abc import Mapping
from dataclasses import dataclass

from keepstep.errors import UsageError

# OpenSSL's verification error codes (X509_V_ERR_*) for a peer's certificate.
_NOT_YET_VALID, _EXPIRED = 9, 10
_UNKNOWN_AUTHORITY = (2, 18, 19, 20, 21)
_NAME_MISMATCH = (62, 63, 64)

# Reasons for which the peer aborts a handshake. With TLS 1.3, a client sees them only on its first read.
_ALERTS = {
    "TLSV1_ALERT_UNKNOWN_CA": "does not accept our certificate: another authority signed it",
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": "does not accept our certificate: it has expired",
    "SSLV3_ALERT_BAD_CERTIFICATE": "does not accept our certificate",
    "SSLV3_ALERT_CERTIFICATE_UNKNOWN": "does not accept our certificate",
    "TLSV13_ALERT_CERTIFICATE_REQUIRED": "requires a certificate: pass --tls-cert, --tls-key and --tls-ca",
    "WRONG_VERSION_NUMBER": "does not use TLS: start it with --tls-cert, --tls-key and --tls-ca too",
    "HTTP_REQUEST": "does not use TLS: start it with --tls-cert, --tls-key and --tls-ca too",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class TlsFiles:
    """Paths of the PEM files with this end's certificate chain, its key and the authority's certificate."""

    cert: str
    key: str
    ca: str

    @classmethod
    def from_environment(cls, environ: Mapping[str, str] = os.environ) -> TlsFiles | None:
        """Read the paths that the agent passed to this worker, or return None if TLS is disabled."""
        found = [
            environ.get(name, "") for name in ("KEEPSTEP_TLS_CERT", "KEEPSTEP_TLS_KEY", "KEEPSTEP_TLS_CA")
        ]
        return cls(cert=found[0], key=found[1], ca=found[2]) if all(found) else None

    def environment(self) -> dict[str, str]:
        """Return the paths as environment variables for workers."""
        return {"KEEPSTEP_TLS_CERT": self.cert, "KEEPSTEP_TLS_KEY": self.key, "KEEPSTEP_TLS_CA": self.ca}

    def server(self) -> ssl.SSLContext:
        """Return a server context that requires client certificates. Raises UsageError."""
        return _context(self, ssl.PROTOCOL_TLS_SERVER, False)

    def client(self, *, by_name: bool = False) -> ssl.SSLContext:
        """Return a client context. `by_name` also verifies the server's host name. Raises UsageError."""
        return _context(self, ssl.PROTOCOL_TLS_CLIENT, by_name)


def check_files(files: TlsFiles) -> None:
    """Validate the files with an in-memory handshake, so that errors are reported locally. Raises UsageError."""
    here, there = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = files.client().wrap_bio(here, there)
    server = files.server().wrap_bio(there, here, server_side=True)
    try:
        for _ in range(4):
            for end in (client, server):
                with contextlib.suppress(ssl.SSLWantReadError):
                    end.do_handshake()
    except ssl.SSLCertVerificationError as error:
        if error.verify_code == _EXPIRED:
            raise UsageError(f"--tls-cert {files.cert} has expired") from None
        if error.verify_code in _UNKNOWN_AUTHORITY:
            raise UsageError(
                f"--tls-cert {files.cert} is not signed by the authority in --tls-ca {files.ca}"
            ) from None
        raise UsageError(f"--tls-cert {files.cert} cannot be used: {error.verify_message}") from None
    except ssl.SSLError as error:
        raise UsageError(f"--tls-cert {files.cert} cannot be used: {error.reason or error}") from None


# Files are read once per process, so a rotated certificate takes effect after a restart.
@functools.lru_cache(maxsize=16)
def _context(files: TlsFiles, protocol: int, by_name: bool) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.check_hostname = by_name
    context.verify_mode = ssl.CERT_REQUIRED
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        # Keepstep's clients resume no sessions, and tickets are a fifth of a server's work in a handshake.
        context.num_tickets = 0
    for flag, path in (("--tls-cert", files.cert), ("--tls-key", files.key), ("--tls-ca", files.ca)):
        try:
            with open(path, "rb"):
                pass
        except OSError as error:
            raise UsageError(f"{flag} {path} cannot be read: {error.strerror}") from None
    try:
        context.load_verify_locations(cafile=files.ca)
    except ssl.SSLError:
        raise UsageError(f"--tls-ca {files.ca} contains no certificate in PEM form") from None
    try:
        # An encrypted key must not trigger a password prompt.
        context.load_cert_chain(files.cert, files.key, password=lambda: b"")
    except ssl.SSLError as error:
        wrong = {
            "KEY_VALUES_MISMATCH": f"--tls-key {files.key} does not belong to --tls-cert {files.cert}",
            "NO_START_LINE": f"--tls-cert {files.cert} or --tls-key {files.key} is not in PEM form",
        }
        text = f"--tls-cert {files.cert} and --tls-key {files.key} cannot be used ({error.reason or error})"
        raise UsageError(wrong.get(error.reason or "", text)) from None
    return context


def wait_for_rejection(sock: ssl.SSLSocket, wait_s: float = 0.3) -> None:
    """Wait briefly for the server to reject our certificate, in protocols where the client writes first.

    In TLS 1.3 the client's handshake completes before its certificate is verified, and writing immediately
    can turn the alert into a plain connection reset. Raises OSError (see `explain`) on rejection.
    """
    before_s = sock.gettimeout()
    sock.settimeout(wait_s)
    try:
        sock.recv(1)
        raise ConnectionResetError("closed the connection after the handshake")
    except TimeoutError:
        sock.settimeout(before_s)


def failure_reason(error: OSError, peer: str) -> str | None:
    """Return a one-line reason for a failed TLS connection to `peer`, or None if TLS is not the cause."""
    if isinstance(error, ssl.SSLCertVerificationError):
        code = error.verify_code
        if code == _EXPIRED:
            return f"the certificate of {peer} has expired"
        if code == _NOT_YET_VALID:
            return f"the certificate of {peer} is not valid yet (do the clocks agree?)"
        if code in _UNKNOWN_AUTHORITY:
            return f"the certificate of {peer} is not signed by the authority in --tls-ca"
        if code in _NAME_MISMATCH or "ostname mismatch" in str(error) or "IP address mismatch" in str(error):
            return f"the certificate of {peer} is for another host ({error.verify_message.rstrip('.')})"
        return f"the certificate of {peer} was rejected: {error.verify_message}"
    if isinstance(error, ssl.SSLError):
        reason = error.reason or ""
        return f"{peer} {_ALERTS.get(reason, f'cannot be reached over TLS ({reason or error})')}"
    return None
