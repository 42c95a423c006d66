"""The modes, environment variables and log lines by which a starting worker and the daemons inform each other."""

from typing import Final, Literal

MODEL_AWARE: Final = "model-aware"  # the script calls `keepstep.init()`
TRANSPARENT: Final = "transparent"  # the script calls `init_process_group` itself
# Readiness of a spare that waits for a rank before `keepstep.init()`, where its script reads a rank variable.
BEFORE_INIT = "before_init"

BOOTSTRAP_VARIABLE = "KEEPSTEP_BOOTSTRAP"  # passes `StartWorker.bootstrap` to the worker
# Set for `StartWorker.finds_saves`. It holds `StartWorker.must_load` as JSON.
SCRIPT_SAVES_VARIABLE = "KEEPSTEP_SCRIPT_SAVES"
NO_RESTARTS_VARIABLE = "KEEPSTEP_LAUNCHER_FORBIDS_RESTARTS"  # passes `JobConfig.launcher_forbids_restarts`
UNPROTECTED_VARIABLE = "KEEPSTEP_UNPROTECTED"  # set for the workers that run only the script
RECORD_INPUTS_VARIABLE = "KEEPSTEP_RECORD_INPUTS"  # set for the workers of a job that saves checkpoints
# The IDs of the runs that Lightning's first process has created.
MLFLOW_RUNS_VARIABLE = "KEEPSTEP_MLFLOW_RUNS"
IDENTITY_PIPE_VARIABLE = "KEEPSTEP_IDENTITY_PIPE"  # where a prestarted process learns which worker it is
# Passes `SchedulerVariables.strides`, as JSON, to the processes that do not know their rank yet.
NODE_STRIDES_VARIABLE = "KEEPSTEP_NODE_STRIDES"
# Set if each worker sees only its own GPU, as cuda:0.
VIRTUAL_RANK_VARIABLE = "KEEPSTEP_LOCAL_RANK_IS_VIRTUAL"

Launch = Literal["script", "module", "program"]  # how a worker's command is run

# A line in the logs of a replacement in transparent mode. The console does not show what precedes it.
WARM_UP_ENDED = b"keepstep: the warm-up has ended"
WARM_UP_BEGAN = b"keepstep: the warm-up begins"  # only for a rank that resumes from a checkpoint
# Starts a line of a worker's log that the console omits, because the controller reports it for all ranks.
CHANGE_PREFIX = b"keepstep: change since the checkpoint"
