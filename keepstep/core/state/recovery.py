"""The ranks' progress, the failures that interrupt it, and the restarts that they have cost."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from keepstep.core.causes import RecoveryFault
from keepstep.core.failure_reports import RESTORE_CRASHED
from keepstep.core.state.incident import EARLY_WARM_UP, RESTORE_FAILURES, Incident
from keepstep.core.state.membership import Place
from keepstep.exit_codes import EXIT_RECOVERY_FAILED

# An hour keeps restart overhead small, and the step count shows that the time was spent training.
HEALTHY_S = 3600.0
HEALTHY_STEPS = 100
# For the default budget. Few steps, because one step may take hours.
DEFAULT_HEALTHY_S = 600.0
DEFAULT_HEALTHY_STEPS = 3


@dataclass(slots=True, kw_only=True)
class ProgressState:
    """The state of `keepstep.core.job.progress`.

    Attributes:
        published: The most steps that a member has published.
        published_before: After a controller restart, `published` as recorded with the newest generation.
        setup_over: Whether the ranks are far enough that a lost one is replaced, instead of restarting all.
        has_committed: Whether any rank has ever reported a step, also before a restart.
        resumed: The members that have resumed training in the newest generation.
        last_plan_generation: The newest generation whose recovery plan is known.
    """

    published: int = 0
    published_before: int | None = None
    setup_over: bool = False
    has_committed: bool = False
    resumed: set[int] = field(default_factory=set)
    last_plan_generation: int = -1

    def restart_from(self, step: int) -> None:
        """Note that all ranks run their setup again, and then continue from `step`."""
        self.published = step
        self.setup_over = False

    def generation_started(self) -> None:
        self.published_before = None
        self.resumed = set()


@dataclass(slots=True, kw_only=True)
class FailureReport:
    """The first failure report for the newest generation, to be acted on at `until_s`.

    `failed_s` is when the failure happened. It can be long before `seen_s` if the controller was down.
    """

    worker: int
    reason: str
    failed_s: float
    seen_s: float
    until_s: float

    @property
    def is_own_error(self) -> bool:
        return RESTORE_CRASHED in self.reason


@dataclass(slots=True, kw_only=True)
class MeasuredRecovery:
    """What the latest recovery or rehearsal in transparent mode took, or None before the first.

    The repeated step is left out, because it may have held an evaluation.

    Attributes:
        warm_up_s: From the assignment of an idle worker until it had run the setup.
        restore_s: From the connection of the ranks until that worker had its state.
    """

    warm_up_s: float | None = None
    restore_s: float | None = None

    def learn(self, incident: Mapping[str, Any]) -> None:
        """Take the times from the body of a closed incident, unless it needed several attempts."""
        phases_s = incident.get("phases_s", {})
        if incident.get("resolution") != "rebuilt" or "warm_up" not in phases_s:
            return
        # Survivors that restart in place may need a generation of their own.
        has_restarts = bool(incident.get("restarted_in_place"))
        if len(incident["generations"]) > 1 + has_restarts or RESTORE_FAILURES in incident["evidence"]:
            return
        self.restore_s = sum(phases_s.get(name, 0.0) for name in ("vote", "restore", "transfer"))
        if has_restarts or EARLY_WARM_UP not in incident["evidence"]:
            self.warm_up_s = phases_s["warm_up"]


@dataclass(slots=True, kw_only=True)
class RecoveryState:
    """The failures of workers that the controller has yet to answer, and those that it counts.

    Attributes:
        gather_until_s: How long to wait for further deaths, so that one generation replaces them all.
        same_failures: How often a failure has occurred, by its rank, step and kind.
        last_exit_code: The job's exit code if the latest failure cannot be repaired.
        announced_exits: By worker that is about to exit, its `ScriptEnded.refusal`.
        in_place: By survivor that has exited, its successor on the same slot.
        in_place_until_s: How long such a successor waits for a killed worker to leave the slot.
        unrestorable: Why no worker can restore a vacant rank.
        faults: The ways in which the recovery into the newest generation has failed.
        is_script_unrepeatable: Workers have repeated a step from the same snapshot with different results.
        last_exit_s: When a worker last left each slot.
        last_incident: The incident that has closed last.
    """

    failure_report: FailureReport | None = None
    gather_until_s: float | None = None
    same_failures: Counter[tuple[int, int, str]] = field(default_factory=Counter)
    last_exit_code: int = 1
    announced_exits: dict[int, str] = field(default_factory=dict)
    in_place: dict[int, int | None] = field(default_factory=dict)
    in_place_until_s: float = 0.0
    unrestorable: str | None = None
    faults: set[RecoveryFault] = field(default_factory=set)
    is_script_unrepeatable: bool = False
    last_exit_s: dict[Place, float] = field(default_factory=dict)
    last_incident: Incident | None = None
    measured: MeasuredRecovery = field(default_factory=MeasuredRecovery)
    _is_last_incident_new: bool = False

    def incident_closed(self, incident: Incident) -> None:
        self.last_incident = incident
        self._is_last_incident_new = True

    def take_closed_incident(self) -> Incident | None:
        """Return the incident that has closed since the last call, or None."""
        is_new = self._is_last_incident_new
        self._is_last_incident_new = False
        return self.last_incident if is_new else None

    def add_report(self, report: FailureReport) -> None:
        """Keep the report if it is the first of its generation, or names the error that its peers have only noticed."""
        first = self.failure_report
        if first is None:
            self.failure_report = report
        elif report.is_own_error and not first.is_own_error:
            self.failure_report = replace(first, worker=report.worker, reason=report.reason)

    def expect_exit(self, worker: int, rejection: str, until_s: float) -> None:
        """Note an announced exit. A peer's failure report then waits for the exit status, until `until_s`."""
        self.announced_exits[worker] = rejection
        if self.failure_report is not None:
            self.failure_report.until_s = until_s

    def script_failed(self, exit_code: int) -> None:
        self.last_exit_code = exit_code

    def use_failed_recovery_code(self) -> None:
        """If the recovery has failed, have the job's exit code say that, whichever rank was lost last."""
        if self.faults:
            self.give_up_generations()

    def give_up_generations(self) -> None:
        """Note that no further generation is tried, so that the recovery has failed."""
        self.last_exit_code = EXIT_RECOVERY_FAILED

    def dismiss_report(self) -> None:
        self.failure_report = None

    def ranks_discarded(self) -> None:
        self.failure_report = None
        self.gather_until_s = None

    def generation_started(self) -> None:
        self.failure_report = None
        self.gather_until_s = None
        self.unrestorable = None
        self.faults = set()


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
    start_failures: int = 0  # consecutive workers that died while starting

    def count_start_failure(self) -> None:
        self.start_failures += 1

    def forget_start_failures(self) -> None:
        self.start_failures = 0

    def forget(self, step: int, now_s: float) -> None:
        """Reset the count after a long period of healthy training."""
        if now_s >= self.last_s + HEALTHY_S and step >= self.last_step + HEALTHY_STEPS:
            self.counted = 0

    def note(self, step: int, now_s: float) -> None:
        """Count a restart that happened with `step` steps published."""
        self.total += 1
        self.counted += 1
        self.last_s = now_s
        self.last_step = step
