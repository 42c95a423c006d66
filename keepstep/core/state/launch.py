"""State of a job before its first generation. The rules that use it are in `keepstep.core.job.first_start`."""

from __future__ import annotations

from dataclasses import dataclass, field

# Readiness of a spare that waits for a rank before `keepstep.init()`, where its script reads a rank variable.
BEFORE_INIT = "before_init"


@dataclass(slots=True, kw_only=True)
class LaunchState:
    """Which workers were started with a rank in their environment, and what is known about their script.

    Attributes:
        ranks: Worker -> rank.
        master_addr: Address of the node on which rank 0 was started; empty if unknown.
        restart_count: How often all ranks have been restarted.
        init_called: Whether any worker has reached `keepstep.init()`.
        exited_without_init: Whether a worker ran the script to its end without it.
        notice_at_s: When to report that the job is unprotected; None once reported.
        relaunching: The previous workers are being killed, and all ranks start again afterwards.
    """

    ranks: dict[int, int] = field(default_factory=dict)
    master_addr: str = ""
    restart_count: int = 0
    init_called: bool = False
    exited_without_init: bool = False
    notice_at_s: float | None = None
    relaunching: bool = False
