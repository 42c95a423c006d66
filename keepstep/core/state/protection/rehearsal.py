"""`Rehearsal`: the state and the result of `keepstep rehearse`. The rules are in `core.job.retries.rehearsal`."""

from __future__ import annotations

import enum
import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from keepstep.core.events import StepRejected
from keepstep.core.repeated_step import SAME_DATA_LIMIT, UNKNOWN_CAUSE, describe_comparison
from keepstep.core.state.incident import RECOVERED, REHEARSAL, Incident
from keepstep.core.text import counted


class RehearsalStage(enum.StrEnum):
    """Three stages in their order, and the results. The ledger and the status hold these values."""

    SAVING = "saving"
    WAITING = "waiting"  # for the commit barrier, and then for all ranks' reports
    RESTARTING = "restarting"
    AGREED = "agreed"
    DIFFERED = "differed"
    INCONCLUSIVE = "inconclusive"
    FAILED = "failed"
    CANCELED = "canceled"

    @property
    def can_be_canceled(self) -> bool:
        return self in (RehearsalStage.SAVING, RehearsalStage.WAITING)

    @property
    def is_active(self) -> bool:
        return self.can_be_canceled or self is RehearsalStage.RESTARTING


@dataclass(slots=True, kw_only=True)
class Rehearsal:
    """A job's latest rehearsal.

    Attributes:
        detail: A sentence about the stage or the result.
        saved_step: That of the checkpoint that was saved first.
        first_step: The earliest step that the current stage accepts.
        failed_saves: The job's count at the request.
        until_s: The deadline of a stage that can be canceled.
        repeat_s: When rank 0 is asked again.
        paused_s: When the ranks left the barrier, and so stopped training.
    """

    number: int
    by: str
    stage: RehearsalStage = RehearsalStage.SAVING
    detail: str = ""
    saved_step: int | None = None
    incident: int | None = None

    # Not in the ledger
    first_step: int = 0
    failed_saves: int = 0
    until_s: float = 0.0
    repeat_s: float = 0.0
    paused_s: float = math.inf
    reports: dict[int, StepRejected] = field(default_factory=dict)

    def body(self) -> dict[str, Any]:
        """Return the JSON form used by the ledger and the status."""
        return {
            "number": self.number,
            "by": self.by,
            "stage": self.stage.value,
            "detail": self.detail,
            "saved_step": self.saved_step,
            "incident": self.incident,
        }

    @classmethod
    def from_body(cls, body: Mapping[str, Any]) -> Rehearsal:
        return cls(
            number=int(body["number"]),
            by=str(body["by"]),
            stage=RehearsalStage(body["stage"]),
            detail=str(body["detail"]),
            saved_step=body["saved_step"],
            incident=body["incident"],
        )


def judge_rehearsal(incident: Incident, *, is_stopping: bool) -> tuple[RehearsalStage, str]:
    """Return the result of the rehearsal whose incident has closed, and a sentence about it."""
    failure = "" if incident.cause == REHEARSAL else f"; it included a real failure ({incident.reason})"
    if incident.resolution not in RECOVERED or incident.steps_lost:
        outcome = "the job was stopped" if is_stopping else f"the recovery ended as {incident.resolution}"
        is_harmless = (is_stopping or incident.resolution == "after_training") and not incident.steps_lost
        stage = RehearsalStage.INCONCLUSIVE if is_harmless else RehearsalStage.FAILED
        return stage, f"{outcome}, with {counted(incident.steps_lost, 'step')} lost{failure}"
    assert incident.comparison is not None
    text = (
        f"step {incident.evidence[REHEARSAL]['step']} was compared on {describe_comparison(incident.comparison)}; "
        f"the recovery took {incident.total_s():.1f} s{failure}"
    )
    if not incident.bit_exact:
        return RehearsalStage.DIFFERED, f"{incident.inexact_reason or 'the restore was inexact'}; {text}"
    if (incident.comparison["loss_difference"] or 0.0) > SAME_DATA_LIMIT and not failure:
        return RehearsalStage.INCONCLUSIVE, f"the losses differ ({UNKNOWN_CAUSE}); {text}"
    has_agreed = incident.comparison["result"] in ("equal", "close") and not failure
    return RehearsalStage.AGREED if has_agreed else RehearsalStage.INCONCLUSIVE, text


def describe_rehearsal(body: Mapping[str, Any]) -> str:
    """Describe `Rehearsal.body` in one line."""
    result = "" if RehearsalStage(body["stage"]).is_active else f" {body['stage']}"
    return f"rehearsal {body['number']}{result}: {body['detail']}"
