"""The head of the ledger's chain, told every hour and signed where there is a key: whoever kept one finds a rewritten chain out.

Each is an entry of its own, so a ledger also shows until when its controller lived. Ed25519, by the package
`cryptography` (pip install cryptography), which is loaded only where there is a key.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from keepstep.errors import KeepstepError, UsageError
from keepstep.ledger.store import Entry, Ledger, LedgerWriteFailed

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

INTERVAL_S = 3600.0
ABOUT = "head"
MAKE_ONE = "openssl genpkey -algorithm ed25519 -out FILE"


def statement(sequence: int, digest: str) -> bytes:
    """What is signed."""
    return f"keepstep ledger head {sequence} {digest}".encode("ascii")


class Signer:
    """Signs heads with a private key. `pem`: its text; `source` names it in the UsageError for one that is no such key."""

    def __init__(self, pem: str, source: str) -> None:
        _need_cryptography()
        from cryptography.exceptions import UnsupportedAlgorithm
        from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
        from cryptography.hazmat.primitives.serialization import load_pem_private_key

        try:
            key = load_pem_private_key(pem.encode(), None)
        except (ValueError, TypeError, UnsupportedAlgorithm):
            key = None
        if not isinstance(key, Ed25519PrivateKey):
            raise UsageError(f"{source} holds no Ed25519 key without a password: make one with {MAKE_ONE}")
        self._key: Ed25519PrivateKey = key

    def sign(self, sequence: int, digest: str) -> str:
        """The signature, in hex."""
        return self._key.sign(statement(sequence, digest)).hex()


class Heads:
    """Tells people and the ledger of its head. `note`: has the controller write an entry."""

    def __init__(
        self,
        ledger: Ledger,
        signer: Signer | None,
        note: Callable[[dict[str, Any]], None],
        say: Callable[[str, str], None],
    ) -> None:
        self._ledger, self._signer = ledger, signer
        self._note, self._say = note, say

    def body(self) -> dict[str, Any]:
        """The newest entry's number and hash, with their signature."""
        sequence, digest = self._ledger.tip
        body = {"about": ABOUT, "sequence": sequence, "hash": digest}
        return body if self._signer is None else {**body, "signature": self._signer.sign(sequence, digest)}

    async def run(self, interval_s: float = INTERVAL_S) -> None:
        """Until it is cancelled."""
        while True:
            await asyncio.sleep(interval_s)
            body = self.body()
            self._note(body)
            self._say(f"ledger: {body['sequence']} entries, head {body['hash']}", "info")

    def seal(self) -> None:
        """Sign the last entry of a job that has ended; the controller writes no more."""
        if self._signer is not None:
            try:
                self._ledger.append("note", self.body())
            except LedgerWriteFailed as failure:
                self._say(f"the ledger's end is not signed: {failure}", "warning")


def check_signatures(entries: Iterable[Entry], public_key: Path) -> str:
    """Which entries the signed heads of a whole chain vouch for, in one line.

    Raises UsageError for what is no key, KeepstepError when a signature is wrong or there is none.
    """
    _need_cryptography()
    from cryptography.exceptions import InvalidSignature

    key, listed = _public_key(public_key), list(entries)
    signed = [one for one in listed if one.kind == "note" and '"signature"' in one.body]
    heads = [(one.sequence, one.value()) for one in signed if one.value().get("about") == ABOUT]
    for place, body in heads:
        sequence, digest = int(body["sequence"]), str(body["hash"])
        try:
            key.verify(bytes.fromhex(body["signature"]), statement(sequence, digest))
        except (InvalidSignature, ValueError):
            raise KeepstepError(f"entry {place}: the signature is not of this key") from None
        if not 0 < sequence < place or listed[sequence - 1].hash != digest:
            raise KeepstepError(f"entry {place} signs another entry {sequence} than the ledger holds")
    if not heads:
        raise KeepstepError("no head in it is signed: was it written with --ledger-key?")
    return f"{len(heads)} signed heads, the last one vouches for entries 1 to {heads[-1][1]['sequence']}"


def _public_key(path: Path) -> Ed25519PublicKey:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
    from cryptography.hazmat.primitives.serialization import load_pem_public_key

    try:
        key = load_pem_public_key(path.read_bytes())
    except OSError as error:
        raise UsageError(f"cannot read {path}: {error.strerror}") from None
    except ValueError:
        key = None
    if not isinstance(key, Ed25519PublicKey):
        raise UsageError(f"{path} holds no public Ed25519 key: openssl pkey -in KEY -pubout -out {path}")
    return key


def _need_cryptography() -> None:
    try:
        import cryptography  # noqa: F401
    except ImportError:
        raise UsageError("signed heads need the package cryptography: pip install cryptography") from None
