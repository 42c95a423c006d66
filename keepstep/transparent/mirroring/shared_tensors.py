"""Fetch the large tensors that a mirror leaves out because a peer holds the same bytes, such as unsharded weights.

A peer that keeps running serves its copy from the last commit point. One that restarts leaves it with its agent. The
restore checks each against the snapshot's fingerprint.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from typing import cast

import torch
from torch import Tensor

from keepstep import gpu_waits
from keepstep.core.types import Course
from keepstep.transparent.problems import RestoreError
from keepstep.transparent.tensors.restoring.download import Connection
from keepstep.transparent.tensors.serving.served_state import HELD
from keepstep.transparent.tensors.serving.source import state_key
from keepstep.worker.mirror.transport.client import Entry, MirrorError, MirrorReader
from keepstep.worker.mirror.transport.reader import read_tensor
from keepstep.worker.session.session import Session
from keepstep.worker.session.timeouts import timeout_s

PREFIX = "shared/"  # of their entries in a mirror's store


def read_stored(reader: MirrorReader, fingerprint: str, into: Tensor) -> bool:
    """Fill `into` if the reader has the tensor, and return whether it does. Raises MirrorError."""
    if PREFIX + fingerprint not in reader.entries:
        return False
    read_tensor(reader, PREFIX + fingerprint, into)
    return True


def fetch(session: Session, ranks: Sequence[int], fingerprint: str, into: Tensor) -> None:
    """Fill `into` from the first of `ranks` that has the tensor. Call during a rebuild.

    Raises:
        RestoreError: If none has. Errors of a transfer propagate.
    """
    with session.lock:
        generation = session.machine.generation
        plan = session.machine.recovery_plan
        store = session.store
    if generation is None or plan is None or plan.lineage is None or store is None:
        raise MirrorError("a newer generation has begun")
    key = state_key(session, plan.lineage.digest)
    limit_s = timeout_s(session, "offer")
    for rank in ranks:
        if plan.courses[worker := generation.ranks[rank]] in (Course.KEEP, Course.ROLL):
            address = store.get_within(f"serve/{worker}", limit_s).decode()
            connection = Connection(session, address, session.copying.is_set)
            manifest, _ = connection.manifest(key, limit_s)
            if any(spec.name == HELD + fingerprint for spec in manifest.tensors):
                connection.download(key, manifest, {HELD + fingerprint: into})
                return
        else:
            with contextlib.ExitStack() as stack:
                found = session.mirrors.lookup(rank, None)
                readers = [stack.enter_context(contextlib.closing(reader)) for reader in found]
                if any(read_stored(reader, fingerprint, into) for reader in readers):
                    return
    raise RestoreError(
        f"no peer still holds a tensor of {into.numel()} bytes that used to be equal on several ranks"
    )


def completed(reader: MirrorReader, needed: Sequence[str], pieces: Mapping[str, Tensor]) -> MirrorReader:
    """Add the tensors with these fingerprints to a mirror that is copied, from a worker's served `pieces`.

    Raises:
        MirrorError: If that worker lacks one.
    """
    if not all(HELD + fingerprint in pieces for fingerprint in needed):
        raise MirrorError("this worker lacks a tensor that the mirror leaves to a peer")
    return cast(
        MirrorReader, _CompletedReader(reader, {PREFIX + name: pieces[HELD + name] for name in needed})
    )


class _CompletedReader:
    def __init__(self, reader: MirrorReader, added: Mapping[str, Tensor]) -> None:
        self._reader = reader
        self._added = added
        self.node = reader.node
        self.entries = reader.entries | {
            key: Entry(key=key, size_bytes=data.numel(), step=0, meta=b"") for key, data in added.items()
        }

    def read(self, key: str, into: memoryview | None = None) -> memoryview:
        if (data := self._added.get(key)) is None:
            return self._reader.read(key, into)
        target = memoryview(bytearray(data.numel())) if into is None else into.cast("B")[: data.numel()]
        with gpu_waits.watched(data.numel()):
            torch.frombuffer(target, dtype=torch.uint8).copy_(data)
        return target
