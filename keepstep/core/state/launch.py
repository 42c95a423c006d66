"""How a job was started, and its mode. The rules that use it are in `keepstep.core.job.launch.first_start`."""

from __future__ import annotations

from dataclasses import dataclass, field

# A key of an incident's evidence: the job had no mode or no commit point, so nobody has counted the steps that it lost.
STEPS_UNKNOWN = "steps_unknown"
TRANSPARENT_SETUP_STEPS = 1  # see `JobConfig.setup_steps`


@dataclass(slots=True, kw_only=True)
class LaunchState:
    """Which workers were started with a rank in their environment, and what is known about their script.

    Attributes:
        ranks: Worker -> rank.
        master_addr: Address of the node on which rank 0 was started; empty if unknown.
        restart_count: How often all ranks have been restarted.
        init_called: Whether any worker has reached `keepstep.init()` or, in transparent mode, `init_process_group`.
        mode: `MODEL_AWARE` or `TRANSPARENT`, once a worker has reported it.
        obstacle: Why the job cannot be protected, if a worker has reported that.
        runs_only_script: All ranks were restarted because of the obstacle, without Keepstep's code.
        exited_without_init: Whether a worker ran the script to its end without it.
        notice_at_s: When to report that the job is unprotected; None once reported.
        relaunching: The previous workers are being killed, and all ranks start again afterwards.
        gather_until_s: How long to wait for a loss that explains a rank's exit.
    """

    ranks: dict[int, int] = field(default_factory=dict)
    master_addr: str = ""
    restart_count: int = 0
    init_called: bool = False
    mode: str = ""
    obstacle: str = ""
    runs_only_script: bool = False
    exited_without_init: bool = False
    idle_until_s: float | None = None  # how long the start waits for workers that are not idle yet
    notice_at_s: float | None = None
    relaunching: bool = False
    gather_until_s: float | None = None

    def script_ended_without_init(self) -> None:
        self.exited_without_init = True
