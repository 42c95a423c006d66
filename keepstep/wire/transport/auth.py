"""Job tokens: their comparison, the tokens derived from the full one, and proofs of having it.

The full token is never sent. HTTP clients read with a derived token. For all else, the server issues a challenge,
which it accepts once, and the client answers with a proof. `handshake.py` does the same for other listeners.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import json
import secrets
from typing import Literal

CHALLENGE_HEADER = (
    "Keepstep-Challenge"  # in the answer to a WebSocket's upgrade, or to a GET of CHALLENGE_PATH
)
CHALLENGE_PATH = "/api/challenge"
PROOF_SCHEME = "Keepstep"  # Authorization: Keepstep CHALLENGE BODY_SHA256 PROOF
AGENT, CONTROLLER, MONITORED_HOST = "agent", "controller", "monitored host"  # who gives a proof

Access = Literal["full", "read"]


def same_token(presented: str, expected: str) -> bool:
    """Compare two tokens in constant time to prevent timing attacks."""
    return hmac.compare_digest(presented.encode("utf-8", "replace"), expected.encode("utf-8"))


def read_token(token: str) -> str:
    """Derive the read-only token. The derivation is one-way, and gives the same result after a restart."""
    return _derived_token(token, b"keepstep: read only")


def view_token(token: str, job: str) -> str:
    """Derive the token of one job's dashboard. It is part of a URL, so the controller does not accept it."""
    return _derived_token(token, b"keepstep: dashboard of " + job.encode(errors="replace"))


def new_challenge() -> str:
    """Return a random text that no recorded proof fits."""
    return secrets.token_urlsafe(24)


def prove(token: str, challenge: str, *subject: str) -> str:
    """Return the proof of having `token`. It is valid only for this challenge and subject."""
    return _derived_token(token, b"keepstep: proof of " + json.dumps([challenge, *subject]).encode())


def proven_access(proof: str, token: str, challenge: str, *subject: str) -> Access | None:
    """Return whether `proof` was made with the full `token` or with its read-only one, or None if with neither."""
    if same_token(proof, prove(token, challenge, *subject)):
        return "full"
    return "read" if same_token(proof, prove(read_token(token), challenge, *subject)) else None


def _derived_token(token: str, purpose: bytes) -> str:
    digest = hmac.digest(token.encode(), purpose, hashlib.sha256)
    return base64.urlsafe_b64encode(digest).decode().rstrip("=")
