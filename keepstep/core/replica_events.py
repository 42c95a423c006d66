"""Messages about the comparison of replicas and the exactness of a recovery."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplicaChecked:
    """Checksums of part of a rank's state after `step` updates, encoded by `replica_comparison.encode`."""

    worker: int
    step: int
    lineage: str
    table: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class SourcesDiverged:
    """A replacement found that its sources differ in `names`.

    `outvoted` lists the workers that differ from the majority. It is empty if there is no majority.
    """

    worker: int
    step: int
    names: tuple[str, ...]
    sources: tuple[int, ...]
    outvoted: tuple[int, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveryInexact:
    """A worker cannot establish that the recovery into `generation` was bit-exact."""

    worker: int
    generation: int
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class KeepPerRank:
    """Tell a worker that `names` differ between ranks by design and must be backed up per rank."""

    worker: int
    names: tuple[str, ...]


ReplicaEvent = ReplicaChecked | SourcesDiverged | RecoveryInexact
REPLICA_EVENTS = (ReplicaChecked, SourcesDiverged, RecoveryInexact)
