"""Report a rank's tensors: to the controller's replica table and comparisons, and as digests for `keepstep prove`."""

from __future__ import annotations

import contextlib
import os
import weakref
import zlib
from typing import TYPE_CHECKING, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from keepstep.core.events import FingerprintTaken, PriorUpdatesCounted, ReplicaChecked, StateDescribed
from keepstep.core.replicas.comparison import ReplicaEntry, ReplicaKind, Table, encode
from keepstep.core.replicas.table import LARGE_TABLES, OPTIMIZER, PARAMETERS, PER_RANK
from keepstep.core.types import StatePart
from keepstep.transparent.tensors.digests import CallRecorder, named_tensors, report_line
from keepstep.transparent.tensors.state import TensorState
from keepstep.transparent.tensors.storages.layout import (
    OptimizerValues,
    Region,
    StorageLayout,
    StorageRole,
)
from keepstep.transparent.tensors.storages.region_checksums import RegionChecksums
from keepstep.worker.session import timeouts
from keepstep.worker.session.reports import ReportWriter
from keepstep.worker.session.state_report import (
    FINGERPRINT_STEP,
    ROUNDS,
    end_dry_run,
    is_dry_run,
    is_due,
    sample_ends,
    state_part,
)
from keepstep.worker.tensors import fingerprint, shard
from keepstep.worker.tensors.tensors import in_memory_order, local_part

if TYPE_CHECKING:
    from keepstep.worker.session.session import Session


class _ComparedShare:
    """Some regions of a layout, with what every comparison of them needs."""

    def __init__(self, regions: list[Region], labels: dict[str, str]) -> None:
        self._checksums = RegionChecksums(regions)
        self._rows = [(region.name, labels[region.name], region.data.numel()) for region in regions]

    def table(self) -> Table:
        sums = self._checksums.read()
        return {
            label: ReplicaEntry(sums[name], size_bytes, ReplicaKind.SYNCHRONIZED)
            for name, label, size_bytes in self._rows
        }


class _ComparedShares(NamedTuple):
    """The shares of a layout. A replacement finds its own labels, so all ranks find them again in a new generation."""

    generation: int
    shares: list[_ComparedShare]


class StateReports:
    """What a live rank reports after its updates. An error here only ends the reports."""

    def __init__(self, session: Session, tensors: TensorState, reports: ReportWriter) -> None:
        self._session = session
        self._tensors = tensors
        self._reports = reports
        self._mode = os.environ.get("KEEPSTEP_FINGERPRINT", "")
        self._digested: dict[str, Tensor] = {}  # kept for the final digest, which follows the script's end
        self.described = False
        self._failed = False
        self._has_counted = False
        self._shares: weakref.WeakKeyDictionary[StorageLayout, _ComparedShares] = weakref.WeakKeyDictionary()
        self._calls: CallRecorder | None = None
        if max_steps := os.environ.get("KEEPSTEP_FINGERPRINT_CALLS"):
            folder = os.path.join(session.identity.run_dir, "calls")
            self._calls = CallRecorder(folder, lambda: session.segment.step <= float(max_steps))

    @property
    def _first_step(self) -> int:
        """The step at which all ranks describe their state. One from a checkpoint is complete when it is restored."""
        return max(FINGERPRINT_STEP, self._session.checkpoints.start_step)

    def count_prior_updates(self, optimizer: Optimizer) -> None:
        """Report once how far the script's own checkpoint has advanced an optimizer that counts, such as Adam."""
        session, has_counted, self._has_counted = self._session, self._has_counted, True
        if has_counted or session.rank:
            return
        # Without a count, a resize is charged with all steps since the script started.
        with contextlib.suppress(Exception):
            updates = int(next(iter(optimizer.state.values()))["step"]) - (session.segment.step + 1)
            session.link.send(PriorUpdatesCounted(worker=session.worker, updates=updates))

    def after_update(self, optimizer: Optimizer, *, recovering: bool) -> None:
        """Call once the update is counted, before the script continues. A replacement calls it after its restore."""
        if self._failed:
            return
        session, layout = self._session, self._tensors.layout
        step, first = session.segment.step, self._first_step
        try:
            if self._mode:
                self._digested = named_tensors(optimizer)
            if self._mode == "steps":
                self._write("fingerprint", step - 1)
            if layout is None:  # protection is off
                # Without the replica sets, different shards would be reported as replicas that differ.
                if step == first and (self._tensors.peers.own is not None or is_dry_run()):
                    self._describe(StorageLayout(OptimizerValues({0: optimizer})), step)
            elif not self.described and is_due(step - first + FINGERPRINT_STEP, recovering):
                self._describe(layout, step)
            elif not recovering and step > first:
                self._compare(layout, step)
        except Exception:
            self._failed = True
            session.log_exception("warning: replicas are no longer compared")

    def at_end(self) -> None:
        """Write the digest of the final state."""
        if self._digested and not self._failed:
            self._write("final", self._session.segment.step)
        if self._calls is not None:
            self._calls.write()

    def _write(self, kind: str, step: int) -> None:
        rank = self._session.rank
        assert rank is not None
        self._reports.write(rank, report_line(kind, step, self._digested))

    def _compare(self, layout: StorageLayout, step: int) -> None:
        """Send the checksums of one share of the regions, if it is time, or of all if changes may have split them."""
        session, own = self._session, self._tensors.peers.own
        period = session.link.welcome.replica_check_steps
        interval, rounds = max(1, period // ROUNDS), min(ROUNDS, period)
        if not period or own is None or len(own["ranks"]) == 1:
            return
        control, spec = session.checkpoints, session.link.welcome.checkpoints
        may_have_changed = spec is not None and spec.apply_changes and control.start_step > 0
        if may_have_changed and (control.due or step == self._first_step + 1):
            share = _ComparedShare(layout.regions, layout.labels())
        elif step % interval:
            return
        else:
            share = self._shares_of(layout, rounds)[step // interval % rounds]
        table = encode(share.table())
        lineage = session.machine.lineage.digest
        session.link.send(ReplicaChecked(worker=session.worker, step=step, lineage=lineage, table=table))

    def _shares_of(self, layout: StorageLayout, count: int) -> list[_ComparedShare]:
        generation = self._session.generation_number
        known = self._shares.get(layout)
        if known is None or known.generation != generation:
            divided: list[list[Region]] = [[] for _ in range(count)]
            for region in layout.regions:
                divided[zlib.crc32(region.name.encode()) % count].append(region)
            labels = layout.labels()
            shares = [_ComparedShare(regions, labels) for regions in divided]
            known = self._shares[layout] = _ComparedShares(generation, shares)
        return known.shares

    def _per_rank_part(self) -> StatePart:
        capture = self._tensors.capture
        sizes = {"tensors in the snapshot": capture.inline_bytes()}
        if table_bytes := capture.large_table_bytes():
            sizes[LARGE_TABLES] = table_bytes
        # The table keeps one size per identity. Rounded sizes keep the identities few, however many ranks there are.
        megabytes = round(sum(sizes.values()) / 1e6)
        return state_part("", PER_RANK, {"MB": f"{megabytes:.2g}"}, {}, sizes)

    def _describe(self, layout: StorageLayout, step: int) -> None:
        session, self.described = self._session, True
        worker, rank, identity = session.worker, session.rank, self._tensors.peers.shard()
        assert rank is not None
        labels = layout.labels()
        grouped: dict[str, dict[str, Region]] = {PARAMETERS: {}, OPTIMIZER: {}}
        for region in layout.regions:
            grouped[PARAMETERS if region.role is StorageRole.PARAMETER else OPTIMIZER][
                labels[region.name]
            ] = region
        parts, digests = [], {}
        for part, regions in grouped.items():
            if regions:
                tensors = {name: local_part(region.tensor) for name, region in regions.items()}
                signatures = {name: shard.shard_signature(region.tensor) for name, region in regions.items()}
                parts.append(state_part(identity, part, signatures, tensors))
                if step == self._first_step:
                    digests[part] = _sampled_digest(tensors)
        parts.append(self._per_rank_part())
        timeouts.measure(session, layout.total_bytes, started_now=step == self._first_step)
        if step == self._first_step:
            digest = digests.get(PARAMETERS, "")
            session.link.send(
                FingerprintTaken(
                    worker=worker, rank=rank, step=step, shard=identity, digest=digest, parts=digests
                )
            )
        place = shard.describe(layout.parameters)
        session.link.send(
            StateDescribed(
                worker=worker,
                rank=rank,
                step=step,
                shard=identity,
                place=place,
                parts=tuple(parts),
                uses_gpu=torch.cuda.is_initialized(),
                workload=session.segment.workload,
            )
        )
        end_dry_run(session)


def _sampled_digest(tensors: dict[str, Tensor]) -> str:
    sampled: dict[str, Tensor] = {}
    for name, tensor in tensors.items():
        sampled |= sample_ends(name, in_memory_order(tensor))
    return fingerprint.combine_digests(fingerprint.digests(sampled))
