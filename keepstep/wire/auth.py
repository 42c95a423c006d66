"""Job tokens and the handshake in which two nodes prove that they have the token without revealing it.

The handshake follows the three-pass mutual authentication of ISO/IEC 9798-4:

1. The listener sends a banner with a fresh nonce.
2. The caller sends an HMAC (keyed by the token) over the banner, its own nonce and its hello, followed by
   that nonce and the hello. The hello is parsed only if the HMAC is valid.
3. The listener sends an HMAC over all of the above and its reply, followed by the reply.

An attacker learns nothing that lets it impersonate either side. A relay is detected through the address in
the hello (`PeerHello.to`). Later traffic is neither encrypted nor signed unless TLS is enabled.

A job has a full-access token and a read-only token derived from it. This module does no I/O.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import secrets

from keepstep.errors import WireError

MAGIC = b"KSP1"
NONCE_BYTES = 32
PROOF_BYTES = 32
BANNER_BYTES = len(MAGIC) + NONCE_BYTES
MAX_GREETING_BYTES = 2048  # the most that a listener reads from an unauthenticated client

_CALLER, _LISTENER = b"keepstep peer caller\0", b"keepstep peer listener\0"


def make_banner() -> bytes:
    """Return a banner with a fresh nonce."""
    return MAGIC + secrets.token_bytes(NONCE_BYTES)


def check_banner(banner: bytes) -> None:
    """Raise WireError unless this is the banner of an agent's listener."""
    if len(banner) != BANNER_BYTES or not banner.startswith(MAGIC):
        raise WireError("the peer is not an agent of this version of Keepstep")


def greet(token: str, banner: bytes, hello: bytes) -> bytes:
    """Return the caller's authenticated greeting."""
    body = secrets.token_bytes(NONCE_BYTES) + hello
    return _proof(token, _CALLER, banner, body) + body


def verify_greeting(token: str, banner: bytes, greeting: bytes) -> bytes | None:
    """Return the hello in a greeting, or None if the sender lacks the token. The comparison is constant-time."""
    proof, body = greeting[:PROOF_BYTES], greeting[PROOF_BYTES:]
    if not hmac.compare_digest(proof, _proof(token, _CALLER, banner, body)) or len(body) < NONCE_BYTES:
        return None
    return body[NONCE_BYTES:]


def reply(token: str, banner: bytes, greeting: bytes, message: bytes) -> bytes:
    """Return the listener's authenticated reply to a verified greeting."""
    return _proof(token, _LISTENER, banner, greeting, message) + message


def verify_reply(token: str, banner: bytes, greeting: bytes, answer: bytes) -> bytes:
    """Return the message in the listener's reply. Raises WireError if the listener lacks the token."""
    proof, message = answer[:PROOF_BYTES], answer[PROOF_BYTES:]
    if not hmac.compare_digest(proof, _proof(token, _LISTENER, banner, greeting, message)):
        raise WireError("the listener does not have this job's token")
    return message


def _proof(token: str, side: bytes, *parts: bytes) -> bytes:
    mac = hmac.new(token.encode(), side, hashlib.sha256)
    for part in parts:
        mac.update(len(part).to_bytes(8, "big"))
        mac.update(part)
    return mac.digest()


def same_token(presented: str, expected: str) -> bool:
    """Compare two tokens in constant time to prevent timing attacks."""
    return hmac.compare_digest(presented.encode("utf-8", "replace"), expected.encode("utf-8"))


def read_token(token: str) -> str:
    """Derive the read-only token. The derivation is one-way, and gives the same result after a restart."""
    return _derived_token(token, b"keepstep: read only")


def view_token(token: str, job: str) -> str:
    """Derive the token of one job's dashboard. It is printed in logs, so the controller does not accept it."""
    return _derived_token(token, b"keepstep: dashboard of " + job.encode(errors="replace"))


def _derived_token(token: str, purpose: bytes) -> str:
    digest = hmac.digest(token.encode(), purpose, hashlib.sha256)
    return base64.urlsafe_b64encode(digest).decode().rstrip("=")
