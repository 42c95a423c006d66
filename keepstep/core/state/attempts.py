"""The controller's memory of what it has tried against exceptions, NaN, stalls and recoveries that fail."""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass, field
from typing import NamedTuple

from keepstep.core.events import ExceptionRaised, StepRejected


@dataclass(slots=True, kw_only=True)
class ExceptionRetries:
    """The state of `keepstep.core.job.retries.exceptions`.

    Attributes:
        pending: By worker, the exceptions whose workers wait for a decision, which is due at `decide_s`.
        retried: By rank, the latest exception that was retried.
        times_s: When the recent retries began, including those after a NaN.
    """

    pending: dict[int, ExceptionRaised] = field(default_factory=dict)
    first_raised_s: float = 0.0
    decide_s: float | None = None
    retried: dict[int, ExceptionRaised] = field(default_factory=dict)
    times_s: list[float] = field(default_factory=list)


@dataclass(slots=True, kw_only=True)
class NanReports:
    """The state of `keepstep.core.job.retries.nan`: the reports of one generation, the first of them at `first_s`."""

    generation: int | None = None
    first_s: float = 0.0
    by_rank: dict[int, StepRejected] = field(default_factory=dict)


class RecoveredStall(NamedTuple):
    incident: int
    waited_s: float


class ExpiredTimeout(NamedTuple):
    """A timeout that makes the `waiting` workers fail at `step`. `reason` names the ranks that hung."""

    step: int
    waiting: frozenset[int]
    reason: str


@dataclass(slots=True, kw_only=True)
class StallHistory:
    """The state of `keepstep.core.job.suspicions.stalls` and `keepstep.core.job.suspicions.timeouts`.

    Attributes:
        watched_s: By worker, the length of a stall that would lead to a recovery if it went on.
        watched_step: The committed steps at the last sample.
        outdated_s: The stalls that the first sample at that step has continued from an earlier step.
        longest_harmless_s: The longest watched stall that has ended by itself.
        recovered_step: The step at which a stall has last led to a recovery.
        awaited: The blocked workers with a shard's last copy, once that has been logged.
        blocked: The workers that held the GIL in the last sample, which was taken at `blocked_at_step`.
        recovered: The incident of the last stalled GPU, and how long that stall had lasted.
        hung_ranks: By step, the ranks that were given up as hung, each time. A later controller grants new attempts.
        restored_generation: The last generation whose replacements were judged at their deadline.
    """

    watched_s: dict[int, float] = field(default_factory=dict)
    watched_step: int = 0
    outdated_s: dict[int, float] = field(default_factory=dict)
    longest_harmless_s: float = 0.0
    recovered_step: int | None = None
    awaited: set[int] = field(default_factory=set)
    blocked: frozenset[int] = frozenset()
    blocked_at_step: int = 0
    recovered: RecoveredStall | None = None
    hung_ranks: dict[int, list[frozenset[int]]] = field(default_factory=dict)
    expired: ExpiredTimeout | None = None
    restored_generation: int | None = None

    def holding_gil(self, published: int) -> frozenset[int]:
        return self.blocked if published == self.blocked_at_step else frozenset()


@dataclass(slots=True, kw_only=True)
class FailedGenerations:
    """The generations of the open incident that have failed without a death.

    Attributes:
        timed_out: Those that failed only after a wait.
        restarts: Those that were answered by a restart in place.
        own_errors: The reasons of those that failed with an error in Keepstep's restore.
    """

    count: int = 0
    timed_out: int = 0
    restarts: int = 0
    own_errors: Counter[str] = field(default_factory=Counter)


@dataclass(slots=True, kw_only=True)
class StorageOutage:
    """The state of `keepstep.core.job.retries.storage`.

    Attributes:
        blocks_training: Whether ranks wait, and not only spares or migrations.
        restarts_all: Whether too many ranks have failed for a replacement, so that all resume from a checkpoint.
        has_timed_out: Whether an attempt has failed after `until_s`.
        error: The first error of the latest attempt, and its node.
        workers: Those that have failed on storage.
        nodes: Their nodes.
    """

    since_s: float
    until_s: float
    blocks_training: bool
    restarts_all: bool = False
    has_timed_out: bool = False
    retry_at_s: float = -math.inf
    error: str = ""
    workers: set[int] = field(default_factory=set)
    nodes: set[str] = field(default_factory=set)

    @property
    def awaited(self) -> str:
        """The status's text after "waiting for"."""
        purpose = "" if self.blocks_training else ", to prepare a spare"
        return f"storage{purpose} ({self.error})"
