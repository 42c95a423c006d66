"""`JobOrigin`, the way in which a job was started, and the advice for resuming that depends on it."""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Any

RUN, CONTROLLER, SUBMIT_SLURM, SUBMIT_KUBERNETES = "run", "controller", "submit slurm", "submit kubernetes"
ADD_NODE_ADVICE = "add a node with keepstep agent --join"  # if the launcher has given none


@dataclass(frozen=True, slots=True, kw_only=True)
class JobOrigin:
    """How a job was started. The ledger's first entry and the status hold it as `origin`.

    Attributes:
        command: The subcommand that the user ran.
        slurm_job: The id of the Slurm job that it runs in, also under srun. None outside Slurm.
        slurm_restarts: How often that job had been requeued.
    """

    command: str = RUN
    slurm_job: str | None = None
    slurm_restarts: int = 0

    @property
    def is_submitted(self) -> bool:
        """Whether a scheduler runs the job for `keepstep submit`, so that the user starts none of its processes."""
        return self.command in (SUBMIT_SLURM, SUBMIT_KUBERNETES)

    def body(self) -> dict[str, Any]:
        return asdict(self)

    @classmethod
    def of(cls, entry: Mapping[str, Any]) -> JobOrigin:
        """Read the origin in a `job` entry or a status. Earlier releases recorded none."""
        body = entry.get("origin") or {}
        return cls(**{name: body[name] for name in cls.__slots__ if name in body})


def resume_clause(origin: JobOrigin, *, follows_error: bool = False) -> str:
    """Return what follows "step N is saved". The scheduler decides on a submitted job only after its end."""
    if origin.is_submitted:
        return ""
    conditions = ["the error's cause is gone"] if follows_error else []
    if origin.command == CONTROLLER:
        conditions.append("the agents are started again")
    when = f" once {' and '.join(conditions)}" if conditions else ""
    return f", and the same command resumes from it{when}"


def slurm_resume_advice(checkpoint_dir: str) -> str:
    """The default directory is named after the Slurm job, so the same command would start at step 0."""
    return f"to resume in a new Slurm job, pass --checkpoint-dir {shlex.quote(checkpoint_dir)}"
