"""State of live migrations. The rules are in `keepstep.core.job.scheduling.migration`."""

from __future__ import annotations

import enum
from dataclasses import dataclass, field
from typing import Any

from keepstep.core.timeouts import StepTimer

POLICY = "the policy"  # requester of a migration or drain; stored in ledgers
NODE_GROUP = "its node group"  # requester of a migration that follows other ranks; stored in ledgers
OWN_AGENT = "its agent"  # requester of the drain of a node that shuts down; stored in ledgers
DRAIN_PREFIX = "the drain of "  # followed by the node, as the requester of a migration; stored in ledgers


class MigrationStage(enum.StrEnum):
    """The progress of one migration."""

    ASKED = "asked"  # no target yet, or it is starting
    LENDING = "lending"  # waiting for the source to report its address
    PREPARING = "preparing"  # the target builds the rank and makes a first copy during training
    READY = "ready"  # the switch can be announced
    SWITCHING = "switching"  # the planned generation is pending, or being entered


@dataclass(slots=True, kw_only=True)
class Migration:
    """The migration of one rank from `source` to `target`. Migrations with the same `unit` switch together."""

    rank: int
    source: int
    reason: str
    by: str
    unit: str
    to: str = ""
    decision: int | None = None  # the number of the policy's decision that has led to it
    asked_s: float = 0.0
    target: int | None = None
    stage: MigrationStage = MigrationStage.ASKED
    serving_generation: int = -1  # generation in which the source was told to serve; it stops in the next one
    address: str = ""
    prepared: int | None = None  # the last target that was told to prepare
    tries: int = 0
    waits: str = ""  # what it is waiting for, as last logged
    target_s: float = 0.0
    ready_s: float = 0.0
    copied_bytes: int = 0
    copy_s: float = 0.0
    fits: bool = True
    is_target_behind: bool = False  # it has warmed up, and is catching up with the rank's data

    @property
    def is_manual(self) -> bool:
        """Whether a user asked to move this very rank."""
        return self.by not in (POLICY, NODE_GROUP) and not self.by.startswith(DRAIN_PREFIX)

    def body(self) -> dict[str, Any]:
        """Return the JSON form used by the ledger and `status`."""
        return {
            "rank": self.rank,
            "source": self.source,
            "target": self.target,
            "to": self.to,
            "reason": self.reason,
            "by": self.by,
            "decision": self.decision,
            "unit": self.unit,
            "stage": self.stage.value,
            "waits": self.waits,
            "asked_s": self.asked_s,
            "target_s": self.target_s,
            "ready_s": self.ready_s,
            "copied_bytes": self.copied_bytes,
            "copy_s": self.copy_s,
            "fits": self.fits,
        }


@dataclass(slots=True)
class Migrations:
    """All migrations of a job, by rank. `retired` holds the donors whose rank has moved; they never rejoin."""

    by_rank: dict[int, Migration] = field(default_factory=dict)
    draining: dict[str, str] = field(default_factory=dict)  # node -> reason
    leaving: set[str] = field(default_factory=set)  # drained because their agents are shutting down
    evacuations_due_s: dict[str, float] = field(default_factory=dict)  # when each node joins `evacuated`
    evacuated: set[str] = field(default_factory=set)  # shutting down, so that even local mirrors must leave
    by_policy: set[str] = field(default_factory=set)  # drained by the health policy
    # By node, the number of the policy's decision behind its latest drain.
    drain_decisions: dict[str, int | None] = field(default_factory=dict)
    retired: set[int] = field(default_factory=set)
    pending: bool = False  # the newest generation is planned, and no worker is known to have entered it
    switch_until_s: float | None = None
    switch_timeout_s: float = 0.0  # of the pending switch
    published_at_timeout: int | None = None  # when that timeout last expired, in transparent mode
    step_timer: StepTimer = field(default_factory=StepTimer)

    def targets(self) -> dict[int, int]:
        """Map each target worker to the rank that it is preparing for."""
        return {move.target: move.rank for move in self.by_rank.values() if move.target is not None}
