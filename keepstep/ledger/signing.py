"""Hourly records of the ledger's head hash, optionally signed. A saved head exposes a rewritten chain.

Each head is also a ledger entry, which shows how long the controller was alive. Signatures use Ed25519 from
the `cryptography` package, which is imported only if a key is configured.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from keepstep.errors import KeepstepError, UsageError
from keepstep.inputs.files import read_text
from keepstep.inputs.limits import MAX_PEM_BYTES
from keepstep.ledger.store import Ledger, LedgerEntry, LedgerWriteFailed

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

INTERVAL_S = 3600.0
ABOUT = "head"
KEYGEN_COMMAND = "openssl genpkey -algorithm ed25519 -out FILE"


def statement(sequence: int, digest: str) -> bytes:
    """Return the bytes to sign."""
    return f"keepstep ledger head {sequence} {digest}".encode("ascii")


class Signer:
    """Signs heads with the private key in `pem`. Raises a UsageError that names `source` if the key is
    invalid.
    """

    def __init__(self, pem: str, source: str) -> None:
        _require_cryptography()
        from cryptography.exceptions import UnsupportedAlgorithm
        from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
        from cryptography.hazmat.primitives.serialization import load_pem_private_key

        try:
            key = load_pem_private_key(pem.encode(), None)
        except (ValueError, TypeError, UnsupportedAlgorithm):
            key = None
        if not isinstance(key, Ed25519PrivateKey):
            raise UsageError(f"{source} is not an unencrypted Ed25519 key: create one with {KEYGEN_COMMAND}")
        self._key: Ed25519PrivateKey = key

    def sign(self, sequence: int, digest: str) -> str:
        """Return the signature in hex."""
        return self._key.sign(statement(sequence, digest)).hex()


class HeadRecorder:
    """Periodically logs the ledger's head and records it through `note`."""

    def __init__(
        self,
        ledger: Ledger,
        signer: Signer | None,
        note: Callable[[dict[str, Any]], None],
        log_line: Callable[[str, str], None],
    ) -> None:
        self._ledger, self._signer = ledger, signer
        self._note, self._log_line = note, log_line

    def body(self) -> dict[str, Any]:
        """Return a note with the latest entry's sequence and hash, signed if there is a key."""
        sequence, digest = self._ledger.tip
        body = {"about": ABOUT, "sequence": sequence, "hash": digest}
        return body if self._signer is None else {**body, "signature": self._signer.sign(sequence, digest)}

    async def run(self, interval_s: float = INTERVAL_S) -> None:
        """Record the head every `interval_s` seconds until cancelled."""
        while True:
            await asyncio.sleep(interval_s)
            body = self.body()
            self._note(body)
            self._log_line(f"history checksum after event {body['sequence']}: {body['hash']}", "info")

    def seal(self) -> None:
        """Sign the last entry of a finished job. Call this after the controller has stopped writing."""
        if self._signer is not None:
            try:
                self._ledger.append("note", self.body())
            except LedgerWriteFailed as failure:
                self._log_line(f"could not sign the end of the ledger: {failure}", "warning")


def check_signatures(entries: Iterable[LedgerEntry], public_key: Path) -> str:
    """Verify the signed heads of a complete chain, and return a one-line summary of the entries that they
    cover.

    Raises UsageError if the key is invalid, and KeepstepError if a signature is wrong or there is none.
    """
    _require_cryptography()
    from cryptography.exceptions import InvalidSignature

    key = _public_key(public_key)
    hashes = []
    signed = []
    for entry in entries:
        hashes.append(entry.hash)
        if entry.kind == "note" and '"signature"' in entry.body:
            signed.append(entry)
    heads = [(item.sequence, item.value()) for item in signed if item.value().get("about") == ABOUT]
    for place, body in heads:
        sequence, digest = int(body["sequence"]), str(body["hash"])
        try:
            key.verify(bytes.fromhex(body["signature"]), statement(sequence, digest))
        except (InvalidSignature, ValueError):
            raise KeepstepError(f"entry {place}: the signature does not match this key") from None
        if not 0 < sequence < place or hashes[sequence - 1] != digest:
            raise KeepstepError(
                f"entry {place} signs a hash that does not match entry {sequence} of the ledger"
            )
    if not heads:
        raise KeepstepError("the ledger has no signed heads: was it written with --ledger-key?")
    return f"{len(heads)} signed heads, the last one covers entries 1 to {heads[-1][1]['sequence']}"


def _public_key(path: Path) -> Ed25519PublicKey:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
    from cryptography.hazmat.primitives.serialization import load_pem_public_key

    pem = read_text(path, limit_bytes=MAX_PEM_BYTES)
    try:
        key = load_pem_public_key(pem.encode())
    except ValueError:
        key = None
    if not isinstance(key, Ed25519PublicKey):
        raise UsageError(
            f"{path} is not an Ed25519 public key: create one with openssl pkey -in KEY -pubout -out {path}"
        )
    return key


def _require_cryptography() -> None:
    try:
        import cryptography  # noqa: F401
    except ImportError:
        raise UsageError(
            "ledger signing requires the cryptography package: pip install cryptography"
        ) from None
