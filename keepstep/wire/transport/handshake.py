"""The handshake in which two processes prove that they have a token, without revealing it.

It follows the three-pass mutual authentication of ISO/IEC 9798-4:

1. The listener sends a banner with a fresh nonce.
2. The caller sends a frame with an HMAC (keyed by the token) over the banner, its own nonce and its `PeerHello`,
   followed by that nonce and the hello. The hello is parsed only if the HMAC is valid.
3. The listener sends a frame with an HMAC over all of the above and its reply, followed by the reply.

A recording cannot be replayed to either side. A relay is detected through the address in the hello. Later traffic
is neither encrypted nor signed unless TLS is enabled. This module does no I/O.
"""

from __future__ import annotations

import hashlib
import hmac
import secrets
from collections.abc import Callable, Collection

from keepstep.errors import WireError
from keepstep.wire import codec
from keepstep.wire.messages import PROTOCOL_VERSION, Fenced, PeerHello, PeerWelcome

MAGIC = b"KSP1"
NONCE_BYTES = 32
PROOF_BYTES = 32
BANNER_BYTES = len(MAGIC) + NONCE_BYTES
MAX_GREETING_BYTES = 2048  # the largest frame that a listener accepts from an unauthenticated client

_CALLER, _LISTENER = b"keepstep peer caller\0", b"keepstep peer listener\0"


class CallerHandshake:
    """The caller's side of one connection: send `greeting`, then `verify` the reply.

    The constructor raises WireError if `banner` is not that of a Keepstep listener.
    """

    def __init__(self, token: str, banner: bytes, hello: PeerHello) -> None:
        if len(banner) != BANNER_BYTES or not banner.startswith(MAGIC):
            raise WireError("the peer is not an agent or worker of this version of Keepstep")
        self._token, self._banner = token, banner
        body = secrets.token_bytes(NONCE_BYTES) + codec.encode(hello)
        self.greeting = _proof(token, _CALLER, banner, body) + body

    def verify(self, reply: bytes | None) -> PeerWelcome | Fenced:
        """Return the listener's decision. Raises WireError if it lacks the token, or closed (`reply` is None)."""
        if reply is None:
            raise WireError("the peer closed the connection: does it have this job's token?")
        proof, data = reply[:PROOF_BYTES], reply[PROOF_BYTES:]
        if not hmac.compare_digest(proof, _proof(self._token, _LISTENER, self._banner, self.greeting, data)):
            raise WireError("the listener does not have this job's token")
        message = codec.decode(data)
        if not isinstance(message, (PeerWelcome, Fenced)):
            raise WireError(f"unexpected reply to a hello: {type(message).__name__}")
        return message


class ListenerHandshake:
    """The side of one connection that listens on `address` for `roles`: send `banner`, then `answer` the greeting."""

    def __init__(self, token: str, node: str, address: str, roles: Collection[str]) -> None:
        self._token, self._node, self._address, self._roles = token, node, address, roles
        self.banner = MAGIC + secrets.token_bytes(NONCE_BYTES)

    def answer(
        self, greeting: bytes, rejection_reason: Callable[[PeerHello], str | None]
    ) -> tuple[PeerHello, bytes, str | None]:
        """Return the caller's hello, the reply to send, and the reason if that reply rejects the caller.

        Raises:
            WireError: If the caller lacks the token. Close the connection without a reply.
        """
        proof, body = greeting[:PROOF_BYTES], greeting[PROOF_BYTES:]
        if not hmac.compare_digest(proof, _proof(self._token, _CALLER, self.banner, body)):
            raise WireError("the peer does not have this job's token")
        hello = codec.decode(body[NONCE_BYTES:])
        if not isinstance(hello, PeerHello):
            raise WireError("the first message was not a PeerHello")
        reason = self._mismatch(hello) or rejection_reason(hello)
        data = codec.encode(PeerWelcome(node=self._node) if reason is None else Fenced(reason=reason))
        return hello, _proof(self._token, _LISTENER, self.banner, greeting, data) + data, reason

    def _mismatch(self, hello: PeerHello) -> str | None:
        if hello.version != PROTOCOL_VERSION:
            return f"the peer uses protocol {hello.version}, but this listener uses {PROTOCOL_VERSION}"
        if hello.to != self._address:
            return f"the connection was relayed: it is addressed to {hello.to}, but this is {self._address}"
        return None if hello.role in self._roles else f"{self._address} does not serve the role {hello.role}"


def _proof(token: str, side: bytes, *parts: bytes) -> bytes:
    mac = hmac.new(token.encode(), side, hashlib.sha256)
    for part in parts:
        mac.update(len(part).to_bytes(8, "big"))
        mac.update(part)
    return mac.digest()
