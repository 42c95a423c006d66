"""A rank's self-checks. A failed check is reported to the controller, and ends protection but not training.

See `keepstep.core.job.protection.self_checks` for the effect on the job.
"""

from __future__ import annotations

import re
from collections.abc import Callable

from keepstep.core.events import SelfCheckFailed, SelfCheckPassed
from keepstep.core.failure_reports import SCRIPT
from keepstep.errors import UsageError

# Consecutive successes after which a failed check counts as passed again.
SUCCESSES_TO_PASS = 10
# Up to this step, rejecting a script costs no training time and gets it fixed before a long run.
LAST_REJECTED_STEP = 3
# The least number of steps between two reports of a check that keeps failing.
REPORT_INTERVAL_STEPS = 10
_NUMBERS = re.compile(r"\d+")


class Checks:
    """Tracks the failing checks. `send` takes an event for the controller, and `log` a log line."""

    def __init__(
        self,
        worker: int,
        send: Callable[[SelfCheckFailed | SelfCheckPassed], object],
        log: Callable[[str], None],
    ) -> None:
        self._worker = worker
        self._send = send
        self._log = log
        self._successes: dict[str, int] = {}  # failing check -> consecutive successes since
        self._reported: dict[str, tuple[str, int]] = {}  # check -> its reason without numbers, and the step
        self.disabled_reason: str | None = None
        self.logs_disabling = True  # False where all ranks would repeat the controller's line
        self.on_disabled: Callable[[], None] = lambda: None
        self.before_report: Callable[[], None] = lambda: None

    @property
    def disabled(self) -> bool:
        """Whether this worker has turned protection off for the rest of the job."""
        return SCRIPT in self._successes

    def unsupported(self, reason: str, step: int) -> None:
        """Handle something in the script that a recovery could not repeat: turn protection off.

        Raises:
            UsageError: Instead, if training has only just started.
        """
        if step <= LAST_REJECTED_STEP and not self.disabled:
            raise UsageError(reason)
        self.disable(reason, step)

    def disable(self, reason: str, step: int) -> None:
        """Turn protection off for every rank, for the rest of the job."""
        self.failed(SCRIPT, reason, step)
        self.disabled_reason = self.disabled_reason or reason
        self.on_disabled()

    @property
    def failing(self) -> bool:
        return bool(self._successes)

    @property
    def failed_last(self) -> bool:
        """Whether some check has had no success since its last failure."""
        return 0 in self._successes.values()

    def is_recovering(self, check: str) -> bool:
        """Return whether `check` has succeeded since its last failure, but does not count as passed yet."""
        return bool(self._successes.get(check))

    def failed(self, check: str, reason: str, step: int) -> None:
        """Record a failure. Until the check passes, it is reported again only if its cause changes."""
        cause = _NUMBERS.sub("", reason)
        known_cause, known_step = self._reported.get(check, (cause, step))
        has_changed = check != SCRIPT and cause != known_cause and step >= known_step + REPORT_INTERVAL_STEPS
        if check not in self._successes or has_changed:
            self.before_report()
            self._reported[check] = (cause, step)
            if check != SCRIPT or self.logs_disabling:
                self._log(f"no longer protected: {reason}")
            self._send(SelfCheckFailed(worker=self._worker, check=check, reason=reason, step=step))
        self._successes[check] = 0

    def held(self, check: str) -> None:
        """Count one success of `check`. Only needs to be called while a check is failing."""
        if check not in self._successes:
            return
        self._successes[check] += 1
        if self._successes[check] >= SUCCESSES_TO_PASS:
            self._log(f"the {check} check passes again")
            self.passed(check)

    def passed(self, check: str) -> None:
        """Clear a failed check at once."""
        if self._successes.pop(check, None) is not None:
            self._send(SelfCheckPassed(worker=self._worker, check=check))
