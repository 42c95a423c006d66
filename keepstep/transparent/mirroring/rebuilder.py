"""Restore a replacement's tensors from its rank's mirror, or from the one that it shares with its replicas.

The recovery thread asks for a rebuild and waits. The training thread carries it out inside `optimizer.step()`, where
the script's thread count, streams and autocast settings apply, and then lets the script make the update.
"""

from __future__ import annotations

import contextlib
import functools
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import Future

from keepstep.core.types import Lineage
from keepstep.errors import ProtectionError
from keepstep.transparent.mirroring import shared_tensors
from keepstep.transparent.mirroring.rank_mirror import TransparentMirror
from keepstep.transparent.mirroring.sources import MirrorSource, restorable
from keepstep.transparent.mirroring.stash import Stash, replica_ranks, stashed_lineage
from keepstep.transparent.problems import RestoreError
from keepstep.transparent.records import RecordCodec
from keepstep.transparent.tensors import TensorState
from keepstep.transparent.tensors.restoring.rebuild import exceeds_replica, gradients_digest, is_mirrored
from keepstep.worker.mirror.rebuild import RebuildError, reachable
from keepstep.worker.mirror.transport.client import MirrorError, MirrorReader
from keepstep.worker.session.faults import Faults
from keepstep.worker.session.recovery.fetch import fetch_record, retry_lookup
from keepstep.worker.session.recovery.mirror_lookup import MirrorLookup
from keepstep.worker.session.recovery.recovery_steps import TransferResult, report_assumed
from keepstep.worker.session.session import Session

STASHED_TENSORS = "parameters and optimizer state, where a custom kernel writes to them between two updates"


class TransparentRebuilder:
    """A replacement's access to its rank's mirrors.

    Attributes:
        requested: The lineage that the training thread must rebuild. Guarded by the session's lock.
        result: Set once the tensors are complete. They stay so if a newer generation intervenes.
    """

    def __init__(
        self, session: Session, tensors: TensorState, mirror: TransparentMirror, faults: Faults
    ) -> None:
        self._session = session
        self._mirror = mirror
        self._tensors = tensors
        self._faults = faults
        self._lookup = MirrorLookup(session, usable=self._usable)
        self._done: Future[TransferResult] = Future()
        self._source: MirrorSource | None = None
        self._lineage: Lineage | None = None
        self.requested: Lineage | None = None
        self.result: TransferResult | None = None

    # ---- the recovery thread --------------------------------------------------------------------

    def before_vote(self, *, is_held: bool) -> None:
        """Set the lineages that the vote lists. `is_held` if a replica is alive, so that no stash is needed."""
        if self.result is None or self._lineage is None:
            replicas = replica_ranks(self._tensors)
            # A replica without a mirror of its own stashes under the first rank, if the vote makes it restart.
            is_first = self._session.rank == min(replicas, default=None)
            has_stashers = is_first and not all(map(self._session.directory.mirror_node, replicas))
            self._lookup.before_vote(() if is_held else replicas, awaits_stash=is_held and has_stashers)
        else:
            self._session.machine.mirrored = (self._lineage,)

    def _usable(self, reader: MirrorReader) -> list[Lineage]:
        """Leave out an uncommitted step whose snapshot the rank has since stored under another lineage."""
        found = [lineage for lineage in restorable(reader) if self._has_snapshot(lineage)]
        if self._lookup.is_own:
            return found
        # The owner may have begun its mirror a step before this rank has learned of it.
        stashed = stashed_lineage(reader)
        return [lineage for lineage in found if lineage == stashed or self._complements_mirror(lineage)]

    def _complements_mirror(self, lineage: Lineage) -> bool:
        assert self._session.rank is not None
        tensors = self._snapshot_tensors(self._session.rank, lineage)
        return tensors is not None and is_mirrored(tensors)

    def _snapshot_tensors(self, rank: int, lineage: Lineage) -> Sequence[bytes] | None:
        """Return the tensor pages of a rank's snapshot, or None if it has none. Raises RestoreError."""
        session = self._session
        data = retry_lookup(lambda: fetch_record(session, rank, lineage.digest)).data
        if data is None:
            return None
        return RecordCodec(session.identity.token, session.identity.job, rank).decode(data).state.tensors

    def _has_snapshot(self, lineage: Lineage) -> bool:
        link = self._session.link
        rank = self._session.rank
        assert rank is not None
        return retry_lookup(lambda: link.fetch("record", rank, lineage=lineage.digest)).data is not None

    def reaches(self, lineage: Lineage) -> bool:
        """Return whether the vote has listed a mirror or stash of `lineage`."""
        return lineage in self._session.machine.mirrored

    def rebuild(self, lineage: Lineage, snapshot_tensors: Sequence[bytes]) -> TransferResult:
        """Return when the tensors are those after the update to `lineage`. Raises ProtectionError, RestoreError.

        Args:
            snapshot_tensors: The tensor pages of the rank's snapshot, which has been restored.
        """
        session = self._session
        self._faults.at("transfer_target")
        # A stash under this rank may be a replica's, which lacks the tensors that only this rank has.
        is_private = exceeds_replica(snapshot_tensors)
        reader = self._lookup.reader_for(lineage, prefers_mirror=is_private)
        if stashed_lineage(reader) == lineage and not (is_private and lineage in reachable(reader)):
            result = self._read_stash(lineage)
        else:
            self._check_gradients(lineage, snapshot_tensors)
            with session.lock:
                self._done = Future()
                self.requested = lineage
                session.lock.notify_all()
            result = self._done.result()  # every read has a deadline, and the rest is local
        self._lookup.close()
        self._lineage = lineage
        self.result = result
        return result

    def finish_reading(self) -> None:
        """Call once the worker counts as having its state. See `MirrorLookup.finish_reading`."""
        self._lookup.finish_reading()

    def _check_gradients(self, lineage: Lineage, snapshot_tensors: Sequence[bytes]) -> None:
        """Raise RestoreError if a shared mirror holds another update than this rank's. Its snapshot checks the rest."""
        if self._lookup.is_own:
            return
        owner = self._lookup.owner
        theirs = self._snapshot_tensors(owner, lineage)
        if theirs is None:
            raise RestoreError(
                f"rank {owner}, whose mirror it shares, has no snapshot of step {lineage.step}"
            )
        if gradients_digest(theirs) != gradients_digest(snapshot_tensors):
            raise RestoreError(f"its gradients differ from those of rank {owner}, whose mirror it shares")

    @contextlib.contextmanager
    def _reading(self, lineage: Lineage) -> Iterator[MirrorReader]:
        """Yield the mirror that reaches `lineage`. If it cannot be read, the next vote leaves it out."""
        reader = self._lookup.reader_for(lineage)
        try:
            yield reader
        except (RebuildError, MirrorError) as error:
            self._lookup.reject(lineage)
            raise ProtectionError(f"cannot rebuild from the mirror on {reader.node}: {error}") from error

    def _read_stash(self, lineage: Lineage) -> TransferResult:
        started_s = time.monotonic()
        with self._reading(lineage) as reader:
            source = Stash(reader)
            inexact = self._tensors.restore.receive_stored(source)
        if why_wrong := source.why_inexact(self._tensors.mirroring.mirrored_optimizers()):
            self._session.inexact.mark_wrong(why_wrong)
        if not source.has_checksum:
            report_assumed(self._session, [STASHED_TENSORS])
        for reason in inexact:
            self._session.inexact.mark(reason, once=True)
        return TransferResult(source.read_bytes, time.monotonic() - started_s, (), not inexact, reader.node)

    # ---- the training thread --------------------------------------------------------------------

    def before_update(self) -> MirrorSource | None:
        """Carry out the request, and return the mirror. After an error, which the recovery thread gets, return None."""
        with self._session.lock:
            lineage, self.requested = self.requested, None
        assert lineage is not None
        try:
            with self._reading(lineage) as reader:
                holders = self._tensors.peers.likely_holders()
                source = MirrorSource(
                    reader, lineage, functools.partial(shared_tensors.fetch, self._session, holders)
                )
                self._tensors.restore.rebuild(source)
        except Exception as error:
            self._done.set_exception(error)
            return None
        self._source = source
        return source

    @contextlib.contextmanager
    def completing_update(self) -> Iterator[None]:
        """Complete the request once the script has made its update. The recovery thread gets any error."""
        source = self._source
        assert source is not None and source.rebuilt is not None
        if self._lookup.is_own:
            self._mirror.adopt(source.rebuilt)
        try:
            yield
            self._done.set_result(source.result())
        except Exception as error:
            self._done.set_exception(error)
