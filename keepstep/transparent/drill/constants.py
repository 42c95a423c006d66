"""Keeps a drill from getting large constants that a replacement would not get.

A drill copies the tensors from the rank itself, but a replacement has only the rank's replicas. So every rank
publishes the fingerprints of its constants, and offers a drill only those that a replica has too.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Sequence

from keepstep.transparent.records import CommitRecord
from keepstep.transparent.tensors.serving.served_state import HELD
from keepstep.transparent.tensors.serving.source import MAX_SOURCES
from keepstep.transparent.tensors.storages import pages
from keepstep.transparent.tensors.storages.slots import StorageFlag
from keepstep.worker.session.session import Session
from keepstep.worker.session.store_errors import StoreErrorGuard
from keepstep.worker.transfer import TransferManifest
from keepstep.worker.transfer.pinned import Buffer


class SharedConstants:
    """The constants of one rank. Other large tensors are compared with a replica's at the commit points."""

    def __init__(self, session: Session, rank: int) -> None:
        self._session, self._rank = session, rank
        self._published_in: tuple[int | None, int] | None = None
        self._errors = StoreErrorGuard(session, "drills cannot compare constants with a replica's")

    def publish(self, record: CommitRecord) -> None:
        """Put the fingerprints into the store, once for each generation and agent."""
        session = self._session
        generation, store = session.generation_number, session.store
        if store is not None and (generation, store.reconnects) != self._published_in:
            with self._errors.using(store):
                store.set(_key(self._rank), json.dumps([row.fingerprint for row in _outside(record)]))
                self._published_in = (generation, store.reconnects)

    def private(self, record: CommitRecord, holders: Sequence[int]) -> set[str] | None:
        """Return the fingerprints that no replica among `holders` has, or None if that is not known yet."""
        found = {row.fingerprint for row in _outside(record) if row.flags & StorageFlag.INITIAL}
        store = self._session.store
        if store is None:
            return None if found else found
        with self._errors.using(store):
            for rank in [rank for rank in holders if rank != self._rank][:MAX_SOURCES]:
                if not found:
                    break
                if not store.check([_key(rank)]):
                    return None
                found.difference_update(json.loads(store.get(_key(rank))))
            return found
        return None


def without(
    offer: tuple[TransferManifest, Sequence[Buffer]], fingerprints: set[str]
) -> tuple[TransferManifest, list[Buffer]]:
    """Return an offer of tensors without these constants."""
    manifest, buffers = offer
    names = {HELD + fingerprint for fingerprint in fingerprints}
    kept = [index for index, spec in enumerate(manifest.tensors) if spec.name not in names]
    specs = tuple(manifest.tensors[index] for index in kept)
    return dataclasses.replace(manifest, tensors=specs), [buffers[index] for index in kept]


def _outside(record: CommitRecord) -> list[pages.StorageRow]:
    return [row for row in pages.decode(record.state.tensors).rows.values() if row.content is None]


def _key(rank: int) -> str:
    return f"drill/constants/{rank}"
