"""Read a mirror as transparent mode needs it: at a commit point, before its update."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Mapping

from torch import Tensor
from torch.optim import Optimizer

from keepstep.core.types import Lineage
from keepstep.transparent.mirroring.shared_tensors import read_stored
from keepstep.transparent.mirroring.stash import stashed_lineage
from keepstep.transparent.tensors.division import shard_of
from keepstep.worker.mirror.attachments import has_attachment, read_attachment
from keepstep.worker.mirror.rebuild import Rebuilt, reachable, rebuild
from keepstep.worker.mirror.shard.codec import CODEC
from keepstep.worker.mirror.shard.shard import Shard
from keepstep.worker.mirror.transport.client import MirrorError, MirrorReader
from keepstep.worker.session.recovery.recovery_steps import TransferResult
from keepstep.worker.session.session import Session


def restorable(reader: MirrorReader) -> list[Lineage]:
    """Return the lineages to which a replacement can be restored from a mirror."""
    stashed = stashed_lineage(reader)
    return [*reachable(reader), *([] if stashed is None else [stashed])]


def stored_digests(session: Session, rank: int, *, is_mirrored: bool, only_stashes: bool = False) -> set[str]:
    """Return the digests of the lineages that the readable mirrors and stashes of `rank` reach.

    Unless it `is_mirrored`, only this node counts. Otherwise, all its replicas might have to read from one agent.
    """
    mirrors = session.mirrors
    own = session.identity.node
    found: set[str] = set()
    for reader in mirrors.lookup(rank, None, near=own) if is_mirrored else mirrors.readers([own], rank, None):
        with contextlib.closing(reader), contextlib.suppress(MirrorError):
            lineages = [stashed_lineage(reader)] if only_stashes else restorable(reader)
            found.update(lineage.digest for lineage in lineages if lineage is not None)
    return found


class MirrorSource:
    """The commit point whose update leads to `lineage`, as `MirroredTensors`. Raises RebuildError."""

    def __init__(
        self, reader: MirrorReader, lineage: Lineage, from_peer: Callable[[str, Tensor], None] | None = None
    ) -> None:
        self._from_peer = from_peer
        self._reader = reader
        self._lineage = lineage
        self._started_s = time.monotonic()
        self._content_bytes = 0
        self.rebuilt: Rebuilt | None = None

    def load_shard(self, shard: Shard) -> None:
        self.rebuilt = rebuild(self._reader, self._lineage, shard, CODEC, before_update=True)

    def read_content(self, fingerprint: str, into: Tensor) -> None:
        if self._from_peer is not None and not has_attachment(self._reader, fingerprint):
            self._from_peer(fingerprint, into)
        elif not read_stored(self._reader, fingerprint, into):
            read_attachment(self._reader, fingerprint, into)
        self._content_bytes += into.numel()

    def why_inexact(self, optimizers: Mapping[str, Optimizer]) -> str | None:
        """Once the script has made the update, return why the result may differ from the rank's, or None."""
        assert self.rebuilt is not None
        return self.rebuilt.inexact or self.rebuilt.verify(shard_of(optimizers))

    def result(self) -> TransferResult:
        """Describe the rebuild, including the script's own update."""
        assert self.rebuilt is not None
        size_bytes = self.rebuilt.read_bytes + self._content_bytes
        seconds = time.monotonic() - self._started_s
        return TransferResult(size_bytes, seconds, (), True, self._reader.node, self.rebuilt.updates + 1)
