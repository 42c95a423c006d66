"""Job tokens: their comparison, and the read-only and dashboard tokens derived from the full-access one."""

from __future__ import annotations

import base64
import hashlib
import hmac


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
