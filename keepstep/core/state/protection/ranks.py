"""The controller's knowledge of the ranks' replicas, backups and self-checks."""

from __future__ import annotations

from dataclasses import dataclass, field

from keepstep.core.replicas.comparison import ComparisonState
from keepstep.core.replicas.fingerprints import FingerprintHistory
from keepstep.core.replicas.table import ReplicaTable


@dataclass(slots=True, kw_only=True)
class ProtectionState:
    """The state from which `keepstep.core.job.protection` decides whether a lost rank could be replaced.

    Attributes:
        shards: By rank, the identity of the bytes that it must hold.
        uses_gpus: Whether some rank has reported that it uses a GPU.
        divergence: How replicas were found to differ.
        backup_nodes: By node, its backup node.
        missing_backups: By worker, why it has no backup.
        self_checks: By worker and failed check, the reason.
        announced: The last `SetProtected`, or None before the first.
        unreplicated: The ranks without a replica, or None while they are unknown.
        required_by_s: When `--require-protection` ends a job that is still in setup.
        commit_expected_s: When a job without a commit point is reported as unprotected.
        no_commit_reason: The text of that report, until the first commit.
    """

    replicas: ReplicaTable
    shards: dict[int, str] = field(default_factory=dict)
    uses_gpus: bool = False
    fingerprints: FingerprintHistory = field(default_factory=FingerprintHistory)
    comparisons: ComparisonState = field(default_factory=ComparisonState)
    divergence: str | None = None
    backup_nodes: dict[str, str] = field(default_factory=dict)
    second_backup_nodes: dict[str, str] = field(default_factory=dict)
    missing_backups: dict[int, str] = field(default_factory=dict)
    self_checks: dict[int, dict[str, str]] = field(default_factory=dict)
    announced: bool | None = None
    unreplicated: frozenset[int] | None = None
    required_by_s: float | None = None
    commit_expected_s: float | None = None
    no_commit_reason: str | None = None

    def forget_comparisons(self) -> None:
        """Forget how replicas have compared, when all ranks start again."""
        self.fingerprints = FingerprintHistory()
        self.comparisons = ComparisonState()
        self.divergence = None
