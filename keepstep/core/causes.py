"""Causes that the ledger stores as fields, so that no reader depends on the wording of a reason.

The values cannot change. A reader must tolerate others, which a later release may write.
"""

from __future__ import annotations

import enum


class KilledBy(enum.StrEnum):
    """The `killed_by` of a victim, where its cause and its exit status do not tell."""

    POLICY = "policy"
    OOM_KILLER = "oom_killer"
    # Only for earlier ledgers, which gave a stalled GPU the cause "hardware". It is a suspicion now.
    STALL_WATCH = "stall_watch"


class RecoveryFault(enum.StrEnum):
    """The ways in which a recovery fails. They decide which fallback can be right."""

    WARM_UP = "warm_up"  # no worker gets through the script's setup
    SNAPSHOT = "snapshot"  # the rank's snapshot cannot be restored
    REPEATED_STEP = "repeated_step"  # it is restored, but the step then raises an error or takes another path
    LOST_STATE = "lost_state"  # what is left of the last committed step is known to be wrong
    HIDDEN_STATE = "hidden_state"  # the training depends on state or data that no checkpoint holds either


class EndCause(enum.StrEnum):
    """The `cause` of a job's end entry, where its `by` and its exit code do not tell."""

    TIME_LIMIT = "time_limit"
    PREEMPTED = "preempted"
    NODES_MISSING = "nodes_missing"  # a Slurm job has no nodes, or has lost its batch host
    AGENT_FAILED = "agent_failed"
    CHECKPOINTS_UNLOADABLE = "checkpoints_unloadable"
    STORAGE_FAILED = "storage_failed"


# A stop request may give these.
STOP_CAUSES = (EndCause.TIME_LIMIT, EndCause.PREEMPTED, EndCause.NODES_MISSING)
