"""Restart counts. The rules that use them are in `keepstep.core.job.protection.restart_budget`."""

from __future__ import annotations

from dataclasses import dataclass

# An hour keeps restart overhead small, and the step count shows that the time was spent training.
HEALTHY_S = 3600.0
HEALTHY_STEPS = 100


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
