"""The restart budget: it stops a crash loop, and is renewed by a period of healthy training.

An explicit limit counts every worker started for lack of a spare. The default budget counts recoveries, so that
the eight workers of a lost node count once, and is renewed sooner.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from keepstep.core.state.job_state import JobState

# An hour keeps restart overhead small, and the step count shows that the time was spent training.
HEALTHY_S = 3600.0
HEALTHY_STEPS = 100
# For the default budget. Few steps, because one step may take hours.
DEFAULT_HEALTHY_S = 600.0
DEFAULT_HEALTHY_STEPS = 3


@dataclass(slots=True, kw_only=True)
class Restarts:
    """Restart counts: `total` over the job's lifetime, and `counted` toward `max_restarts`.

    `last_s` and `last_step` are the time and the published steps at the most recent restart.
    """

    total: int = 0
    counted: int = 0
    last_s: float = 0.0
    last_step: int = 0
    last_recovery: int | None = None  # the generation that the newest counted workers were started for

    def forget(self, step: int, now_s: float) -> None:
        """Reset the count after a long period of healthy training."""
        if now_s >= self.last_s + HEALTHY_S and step >= self.last_step + HEALTHY_STEPS:
            self.counted = 0

    def note(self, step: int, now_s: float) -> None:
        """Count a restart that happened with `step` steps published."""
        self.total, self.counted = self.total + 1, self.counted + 1
        self.last_s, self.last_step = now_s, step


def renew_budget(state: JobState, now_s: float) -> None:
    """Reset the count if the job has trained long enough since the last restart."""
    restarts = state.restarts
    if not state.config.default_restart_budget:
        restarts.forget(state.published, now_s)
    elif (
        now_s >= restarts.last_s + DEFAULT_HEALTHY_S
        and state.published >= restarts.last_step + DEFAULT_HEALTHY_STEPS
    ):
        # Spares that failed to start long ago must not prevent a new attempt either.
        restarts.counted = state.start_failures = 0


def may_start_worker(state: JobState) -> bool:
    """Return whether the budget allows starting a worker for a vacant rank."""
    return state.restarts.counted < state.config.max_restarts or _recovery_is_counted(state)


def count_worker_start(state: JobState, now_s: float) -> None:
    """Charge the budget for a worker started for a vacant rank."""
    if _recovery_is_counted(state):
        state.restarts.total += 1
    else:
        state.restarts.note(state.published, now_s)
        state.restarts.last_recovery = len(state.generations)


def _recovery_is_counted(state: JobState) -> bool:
    return state.config.default_restart_budget and state.restarts.last_recovery == len(state.generations)
