"""How a job was started, and its mode. The rules that use it are in `keepstep.core.job.launch.first_start`."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

# Readiness of a spare that waits for a rank before `keepstep.init()`, where its script reads a rank variable.
BEFORE_INIT = "before_init"
# A key of an incident's evidence: the job had no mode or no commit point, so nobody has counted the steps that it lost.
STEPS_UNKNOWN = "steps_unknown"

MODEL_AWARE: Final = "model-aware"  # the script calls `keepstep.init()`
TRANSPARENT: Final = "transparent"  # the script calls `init_process_group` itself
TRANSPARENT_SETUP_STEPS = 1  # see `JobConfig.setup_steps`
BOOTSTRAP_VARIABLE = "KEEPSTEP_BOOTSTRAP"  # passes `StartWorker.bootstrap` to the worker
# Set for `StartWorker.finds_saves`. It holds `StartWorker.must_load` as JSON.
SCRIPT_SAVES_VARIABLE = "KEEPSTEP_SCRIPT_SAVES"
NO_RESTARTS_VARIABLE = "KEEPSTEP_LAUNCHER_FORBIDS_RESTARTS"  # passes `JobConfig.launcher_forbids_restarts`
UNPROTECTED_VARIABLE = "KEEPSTEP_UNPROTECTED"  # set for the workers that run only the script
# A failure report that contains this is about Keepstep's own connections, which the script does not need.
GROUP_SETUP_FAILED = "Keepstep's setup of a process group failed"
SELF_TEST_FAILED = "self-test failed: "  # starts the line in which a part of the self-test gives its reason
RECORD_INPUTS_VARIABLE = "KEEPSTEP_RECORD_INPUTS"  # set for the workers of a job that saves checkpoints
# The IDs of the runs that Lightning's first process has created.
MLFLOW_RUNS_VARIABLE = "KEEPSTEP_MLFLOW_RUNS"
IDENTITY_PIPE_VARIABLE = "KEEPSTEP_IDENTITY_PIPE"  # where a prestarted process learns which worker it is
# Passes `SchedulerVariables.strides`, as JSON, to the processes that do not know their rank yet.
NODE_STRIDES_VARIABLE = "KEEPSTEP_NODE_STRIDES"
# A line in the logs of a replacement in transparent mode. The console does not show what precedes it.
WARM_UP_ENDED = b"keepstep: the warm-up has ended"
WARM_UP_BEGAN = b"keepstep: the warm-up begins"  # only for a rank that resumes from a checkpoint
# Starts a line of a worker's log that the console omits, because the controller reports it for all ranks.
CHANGE_PREFIX = b"keepstep: change since the checkpoint"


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
