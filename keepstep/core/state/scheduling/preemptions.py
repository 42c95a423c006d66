"""State of preempted machines. The rules are in `keepstep.core.job.scheduling.preemption`."""

from __future__ import annotations

import enum
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from keepstep.core.state.nodes import UNDATED


class PreemptionStage(enum.StrEnum):
    """The progress of one preemption."""

    ASKED = "asked"
    TAKING = "taking"  # its job is being requeued and an agent is starting
    HERE = "here"
    RETURNING = "returning"  # also used if it is unknown whether the machine was taken
    OVER = "over"


@dataclass(frozen=True, slots=True, kw_only=True)
class Preemption:
    """One preempted machine. `lent_job` is the requeued job (empty if idle), and `agent_job` runs the agent."""

    number: int
    stage: PreemptionStage
    why: str = ""
    machine: str = ""
    lent_job: str = ""
    agent_job: str = ""
    detail: str = ""
    since_s: float = UNDATED

    @property
    def node(self) -> str:
        """The agent's name in the job."""
        return f"borrowed-{self.number}"

    def body(self) -> dict[str, Any]:
        return {
            "number": self.number,
            "stage": self.stage.value,
            "why": self.why,
            "machine": self.machine,
            "lent_job": self.lent_job,
            "agent_job": self.agent_job,
            "detail": self.detail,
        }


@dataclass(slots=True)
class Preemptions:
    """All preemptions, by number."""

    all: dict[int, Preemption] = field(default_factory=dict)
    retry_at_s: float = UNDATED

    def restore(self, body: Mapping[str, Any]) -> None:
        """Restore a preemption from its ledger entry."""
        number = int(body["number"])
        self.all[number] = Preemption(
            number=number,
            stage=PreemptionStage(body["stage"]),
            why=str(body["why"]),
            machine=str(body["machine"]),
            lent_job=str(body["lent_job"]),
            agent_job=str(body["agent_job"]),
            detail=str(body["detail"]),
        )

    def in_progress(self) -> Preemption | None:
        """Return the preemption in progress, if any."""
        in_progress = (PreemptionStage.ASKED, PreemptionStage.TAKING)
        return next((one for one in self.all.values() if one.stage in in_progress), None)
