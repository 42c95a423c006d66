"""Builds the command line and environment of worker processes."""

from __future__ import annotations

import json
import os
import sys
import zlib
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Protocol

from keepstep.core.actions import StartBackfill
from keepstep.core.devices import visible_devices
from keepstep.core.launch import (
    BOOTSTRAP_VARIABLE,
    NODE_STRIDES_VARIABLE,
    RECORD_INPUTS_VARIABLE,
    SCRIPT_SAVES_VARIABLE,
    UNPROTECTED_VARIABLE,
    VIRTUAL_RANK_VARIABLE,
    Launch,
)
from keepstep.core.types import ScriptSaves
from keepstep.errors import UsageError
from keepstep.inputs.placement_variables import node_numbers
from keepstep.platforms.gpu_sharing import SHARED_GPUS_VARIABLE, slot_variables
from keepstep.platforms.scheduler_variables import SCHEDULER_VARIABLE, SchedulerVariables
from keepstep.wire.messages import JobSpec
from keepstep.wire.transport.tls import TlsFiles

# Variables that an outer launcher may have set. A script that reads them early would get the wrong rank.
_OUTER_LAUNCHER_VARS = (
    "RANK",
    "GROUP_RANK",
    "ROLE_RANK",
    "ROLE_NAME",
    "ROLE_WORLD_SIZE",
    "MASTER_ADDR",
    "MASTER_PORT",
    "LOCAL_RANK",
)
_OUTER_LAUNCHER_PREFIX = "TORCHELASTIC_"
# Set inside a wrapped command: the names of the variables that the command has changed on this node.
LAUNCHER_VARIABLES = "KEEPSTEP_LAUNCHER_VARIABLES"
# Launcher settings that workers do not inherit. Workers get the token as KEEPSTEP_TOKEN.
_LAUNCHER_ONLY_VARS = (
    "KEEPSTEP_JOB_TOKEN",
    "KEEPSTEP_TOKEN_FILE",
    "KEEPSTEP_FIXED_RANK",
    LAUNCHER_VARIABLES,
    BOOTSTRAP_VARIABLE,
    NODE_STRIDES_VARIABLE,
    UNPROTECTED_VARIABLE,
)
# The working directory is searched last while Keepstep is imported, so that its files shadow no standard module.
_STARTER = (
    "import sys; sys.path.append(sys.path.pop(0)); from {} import main; "
    "sys.path.insert(0, sys.path.pop()); main()"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerPlacement:
    """A worker's identity, slot and file paths. `rank` is None for a spare."""

    worker: int
    node: str
    slot: int
    socket: Path
    segment: Path
    stacks: Path
    run_dir: Path
    rank: int | None = None
    master_addr: str = ""
    restart_count: int = 0
    bootstrap: str = ""
    finds_saves: bool = False
    must_load: ScriptSaves | None = None


class ScriptLaunch(Protocol):
    """A job's spec or its launcher's options."""

    @property
    def launch(self) -> Launch: ...
    @property
    def script(self) -> str: ...
    @property
    def args(self) -> tuple[str, ...]: ...


def command_line(spec: ScriptLaunch) -> list[str]:
    """Return the command for `spec.launch`: a script, a module (python -m) or a program (run directly)."""
    match spec.launch:
        case "script":
            return [sys.executable, "-u", spec.script, *spec.args]
        case "module":
            return [sys.executable, "-u", "-m", spec.script, *spec.args]
        case "program":
            return [spec.script, *spec.args]


def starter_command_line(spec: JobSpec, placement: WorkerPlacement) -> list[str] | None:
    """Return the command for a worker that runs Keepstep's code before its script, or None if it does not."""
    if placement.bootstrap == "unprotected":
        return None
    if placement.bootstrap:
        module = "keepstep.transparent.startup.bootstrap"
    elif placement.rank is None or spec.checkpoints is not None or spec.launch != "program":
        # A rank runs through it too, since only its caller sees the exception behind a script's `sys.exit(1)`.
        module = "keepstep.worker.session.startup.spare_start"
    else:
        return None
    return [sys.executable, "-u", "-c", _STARTER.format(module), *command_line(spec)]


def worker_environment(
    spec: JobSpec,
    placement: WorkerPlacement,
    token: str,
    base: Mapping[str, str] | None = None,
    *,
    tls: TlsFiles | None = None,
) -> dict[str, str]:
    """Return a worker's complete environment. A spare sets its own rank variables when it is promoted."""
    env = _common_environment(spec, os.environ if base is None else base, placement.rank)
    env.update(
        KEEPSTEP_SOCKET=str(placement.socket),
        KEEPSTEP_TOKEN=token,
        KEEPSTEP_JOB=spec.job,
        KEEPSTEP_WORKER=str(placement.worker),
        KEEPSTEP_NODE=placement.node,
        KEEPSTEP_SLOT=str(placement.slot),
        KEEPSTEP_PAGE=str(placement.segment),
        KEEPSTEP_STACKS=str(placement.stacks),
        KEEPSTEP_RUN_DIR=str(placement.run_dir),
    )
    is_unprotected = placement.bootstrap == "unprotected"
    if is_unprotected:
        env[UNPROTECTED_VARIABLE] = "1"
    elif placement.bootstrap:
        env[BOOTSTRAP_VARIABLE] = placement.bootstrap
    if placement.finds_saves:
        env[SCRIPT_SAVES_VARIABLE] = json.dumps(placement.must_load and asdict(placement.must_load))
    if spec.checkpoints is not None and not is_unprotected:
        env[RECORD_INPUTS_VARIABLE] = "1"
    _add_torchrun_variables(env, spec, placement)
    if tls is not None:
        env.update(tls.environment())
    return env


def _add_torchrun_variables(env: dict[str, str], spec: JobSpec, placement: WorkerPlacement) -> None:
    """Add torchrun's variables, except those that depend on launcher flags and come from `spec.env`."""
    per_node = spec.ranks_per_node or spec.world_size
    _add_slot_variables(env, spec, placement.slot)
    env.update(
        TORCHELASTIC_RESTART_COUNT=str(placement.restart_count),
        TORCHELASTIC_USE_AGENT_STORE="False",  # rank 0 hosts the store at MASTER_ADDR
        TORCHELASTIC_ERROR_FILE=str(placement.run_dir / "logs" / f"worker-{placement.worker}.error.json"),
    )
    if placement.master_addr:
        env["MASTER_ADDR"] = placement.master_addr
    if placement.rank is not None:
        env.update(
            RANK=str(placement.rank),
            ROLE_RANK=str(placement.rank),
            GROUP_RANK=str(placement.rank // per_node),
        )


def _add_slot_variables(env: dict[str, str], spec: JobSpec, slot: int) -> None:
    """Add those of torchrun's variables that all workers on a slot share."""
    per_node = spec.ranks_per_node or spec.world_size
    env.update(
        WORLD_SIZE=str(spec.world_size),
        ROLE_WORLD_SIZE=str(spec.world_size),
        GROUP_WORLD_SIZE=str(spec.world_size // per_node),
        LOCAL_RANK=str(slot),
        # Equal on all nodes, including spare nodes, because a script may derive its device mesh from it.
        LOCAL_WORLD_SIZE=str(per_node),
    )
    if "TORCH_NCCL_ASYNC_ERROR_HANDLING" not in env:  # overriding this default needs no notice
        env["TORCH_NCCL_ASYNC_ERROR_HANDLING"] = env["KEEPSTEP_NCCL_ERROR_HANDLING_DEFAULT"] = "1"
    if shared_gpus := env.get(SHARED_GPUS_VARIABLE):
        env.update(slot_variables(env, slot, int(shared_gpus), os.getpid()))
    elif env.get(VIRTUAL_RANK_VARIABLE):
        devices = visible_devices(env.get("CUDA_VISIBLE_DEVICES"))
        if devices is not None and slot >= len(devices):
            raise UsageError(f"--virtual-local-rank: CUDA_VISIBLE_DEVICES has no device for slot {slot}")
        env.update(LOCAL_RANK="0", CUDA_VISIBLE_DEVICES=devices[slot] if devices else str(slot))


def forkserver_environment(spec: JobSpec, segment_dir: Path) -> dict[str, str]:
    """Return the fork server's environment. KEEPSTEP_PAGE is set only so that cleanup finds the process."""
    env = _common_environment(spec, os.environ)
    own = {name: value for name, value in env.items() if not name.startswith("KEEPSTEP_")}
    if strides := env.get(NODE_STRIDES_VARIABLE):
        # A preloaded module may require these. It gets a warning for reading them, as for RANK.
        own |= {NODE_STRIDES_VARIABLE: strides, **node_numbers(json.loads(strides), 0)}
    return own | {"KEEPSTEP_PAGE": str(segment_dir / "forkserver")}


def spare_server_program() -> list[str]:
    """Return the start of the command line of the spares' fork server."""
    return [sys.executable, "-u", "-c", _STARTER.format("keepstep.transparent.startup.spare_server")]


def spare_server_environment(spec: JobSpec, slot: int, segment_dir: Path) -> dict[str, str]:
    """Return the variables of a spare on `slot`, without those that make it a worker."""
    env = _common_environment(spec, os.environ)
    _add_slot_variables(env, spec, slot)
    return env | {"KEEPSTEP_PAGE": str(segment_dir / "forkserver")}


def memory_writer_program() -> list[str]:
    """Return the start of the command line of the process that saves ranks from the agents' memory."""
    return [sys.executable, "-u", "-c", _STARTER.format("keepstep.transparent.checkpointing.memory_main")]


def memory_writer_environment(spec: JobSpec, token: str, tls: TlsFiles | None) -> dict[str, str]:
    """Return the variables of that process. It signs checkpoints with the same secret as the ranks."""
    env = _common_environment(spec, os.environ) | {"KEEPSTEP_TOKEN": token, "CUDA_VISIBLE_DEVICES": ""}
    return env if tls is None else env | tls.environment()


def _common_environment(
    spec: JobSpec, inherited: Mapping[str, str], rank: int | None = None
) -> dict[str, str]:
    env = {
        name: value
        for name, value in inherited.items()
        if name not in (*_OUTER_LAUNCHER_VARS, *_LAUNCHER_ONLY_VARS)
        and not name.startswith(_OUTER_LAUNCHER_PREFIX)
    }
    env.setdefault("OMP_NUM_THREADS", "1")  # as torchrun does: ranks share the cores
    # Iteration order of string sets depends on hashes, and a replacement must match its predecessor.
    if env.setdefault("PYTHONHASHSEED", "0") in ("random", ""):
        env["PYTHONHASHSEED"] = str(zlib.crc32(spec.job.encode()))
    env |= {**spec.env, **launcher_variables(inherited)}
    _set_scheduler_variables(env, spec, rank)
    return env


def _set_scheduler_variables(env: dict[str, str], spec: JobSpec, rank: int | None) -> None:
    """Replace this node's values by those of the same job without spares."""
    scheduler = SchedulerVariables.decode(env.pop(SCHEDULER_VARIABLE, None))
    per_node = spec.ranks_per_node or spec.world_size
    nodes = spec.world_size // per_node
    env.update(scheduler.for_nodes(nodes))
    if "SLURM_STEP_NODELIST" in scheduler.shared:
        # A node that a submitted job has borrowed is in no step. That job's step is normally its first.
        env["SLURM_STEPID"] = env.setdefault("SLURM_STEP_ID", "0")
    if rank is not None or nodes == 1:
        group_rank = (rank or 0) // per_node
        env.update(node_numbers(scheduler.strides, group_rank))
    elif scheduler.strides:
        env[NODE_STRIDES_VARIABLE] = json.dumps(scheduler.strides)
        for name in scheduler.strides:
            env.pop(name, None)


def launcher_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that the user's own launcher or shell script has set on this node."""
    return {name: environ[name] for name in environ.get(LAUNCHER_VARIABLES, "").split() if name in environ}


def backfill_environment(
    action: StartBackfill,
    *,
    mark: str,
    base: Mapping[str, str] | None = None,
    slot_gpus: tuple[str, ...] | None = None,
) -> dict[str, str]:
    """Return a backfill job's environment: the agent's own without the job's secrets, plus the slot.

    `KEEPSTEP_RESUME=1` is set after a preemption. `mark` is passed as KEEPSTEP_PAGE and identifies the job's
    processes.
    """
    inherited = os.environ if base is None else base
    env = {
        name: value
        for name, value in inherited.items()
        if name not in _OUTER_LAUNCHER_VARS and not name.startswith((_OUTER_LAUNCHER_PREFIX, "KEEPSTEP_"))
    }
    env.setdefault("OMP_NUM_THREADS", "1")
    devices = slot_gpus or visible_devices(env.get("CUDA_VISIBLE_DEVICES"))
    if devices is None:
        env["CUDA_VISIBLE_DEVICES"] = str(action.slot)
    elif action.slot < len(devices):
        env["CUDA_VISIBLE_DEVICES"] = devices[action.slot]
    env.update(
        KEEPSTEP_PAGE=mark,
        KEEPSTEP_FILL=str(action.fill),
        KEEPSTEP_SLOT=str(action.slot),
        KEEPSTEP_NODE=action.node,
    )
    if action.resume:
        env["KEEPSTEP_RESUME"] = "1"
    return env
