"""Describe the Slurm job step that this process belongs to, from the variables that srun sets."""

from __future__ import annotations

import contextlib
import os
import re
import signal
from collections.abc import Mapping
from dataclasses import dataclass

import psutil

from keepstep.errors import UsageError
from keepstep.inputs.hostlist import HostlistError, expand
from keepstep.inputs.messages import quoted
from keepstep.platforms.api import SchedulerError, call_scheduler

# Above torchrun's defaults and the workers' MASTER_PORT, and below the ephemeral range.
PORTS = range(30_000, 32_768)
MAX_NODES = 65_536
COMMAND_TIMEOUT_S = 20.0
_FIRST_SPECIAL_STEP = 0xFFFF_FFF0  # the batch script, and the interactive shell of salloc
_NUMBER = re.compile(r"[0-9]{1,10}")
_TASK_COUNT = re.compile(r"([0-9]{1,10})(?:\(x([0-9]{1,10})\))?")


@dataclass(frozen=True, slots=True, kw_only=True)
class SlurmStep:
    """A job step, as seen by one of its tasks.

    Attributes:
        restarts: How often the job was requeued.
        node_index: This node's position in `nodes`.
        local_task: This task's number on its node.
        tasks_per_node: None if the nodes have different numbers of tasks.
        gpus: The step's GPUs on this node that this task can use.
        cpus: The step's CPUs on this node; 0 if unknown.
        is_task: Whether srun started this very process, rather than a wrapper script.
        tasks: The number of tasks on all nodes.
    """

    cluster: str
    job: int
    restarts: int
    number: int
    nodes: tuple[str, ...]
    node_index: int
    local_task: int
    tasks_per_node: int | None
    gpus: int
    cpus: int
    is_task: bool
    tasks: int = 1

    @property
    def name(self) -> str:
        """A name that differs for every step and every requeue, such as slurm-812.0 or slurm-812.0-r1."""
        return f"slurm-{self.job}.{self.number}" + (f"-r{self.restarts}" if self.restarts else "")


def current_step(environ: Mapping[str, str]) -> SlurmStep | None:
    """Return the step, or None outside Slurm, in a batch script and in an interactive shell.

    Raises:
        UsageError: If a variable is malformed.
    """
    if not all(environ.get(f"SLURM_{name}") for name in ("JOB_ID", "STEP_ID", "STEP_NODELIST", "NODEID")):
        return None
    number = _number(environ, "SLURM_STEP_ID") if environ["SLURM_STEP_ID"][0] != "-" else _FIRST_SPECIAL_STEP
    is_task = environ.get("SLURM_TASK_PID") == str(os.getpid())
    # Steps started from an `srun --pty` shell inherit its variable, but not its terminal.
    if number >= _FIRST_SPECIAL_STEP or ("SLURM_PTY_PORT" in environ and not is_task and _has_terminal()):
        return None
    if _in_batch_script(environ):
        return None
    nodes, index = node_names(environ["SLURM_STEP_NODELIST"]), _number(environ, "SLURM_NODEID")
    if index >= len(nodes):
        raise UsageError(f"SLURM_NODEID is {index}, but SLURM_STEP_NODELIST has no such node")
    counts = environ.get("SLURM_STEP_TASKS_PER_NODE") or "1"
    return SlurmStep(
        cluster=environ.get("SLURM_CLUSTER_NAME", ""),
        job=_number(environ, "SLURM_JOB_ID"),
        restarts=_number(environ, "SLURM_RESTART_COUNT"),
        number=number,
        nodes=tuple(nodes),
        node_index=index,
        local_task=_number(environ, "SLURM_LOCALID"),
        tasks_per_node=_tasks_per_node(counts),
        tasks=sum(int(count) * int(repeats or 1) for count, repeats in _TASK_COUNT.findall(counts)),
        gpus=_gpus(environ),
        cpus=_number(environ, "SLURM_CPUS_ON_NODE"),
        is_task=is_task,
    )


def node_names(nodelist: str) -> list[str]:
    """Expand a node list such as gpu[01-04]. Raises UsageError."""
    try:
        return expand(nodelist, MAX_NODES)
    except HostlistError:
        raise UsageError(f"{quoted(nodelist)} is not a Slurm node list") from None


def node_address(name: str) -> str:
    """Return a node's NodeAddr, or its name where scontrol is unavailable, as in most containers."""
    try:
        shown = call_scheduler(["scontrol", "--oneliner", "show", "node", name], timeout_s=COMMAND_TIMEOUT_S)
    except SchedulerError:
        return name
    found = re.search(r"\bNodeAddr=(\S+)", shown)
    return found[1] if found else name


def terminate_other_tasks(step: SlurmStep) -> None:
    """Send SIGTERM to the tasks of this process's own step, if scancel is available. This one ignores it."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    with contextlib.suppress(SchedulerError):
        call_scheduler(["scancel", "--signal=TERM", f"{step.job}.{step.number}"], timeout_s=COMMAND_TIMEOUT_S)


def default_port(job: int, step: int = 0) -> int:
    """Return a port that differs between jobs with nearby ids, and between the steps of a job."""
    return PORTS[(job + 1021 * step) % len(PORTS)]


def _number(environ: Mapping[str, str], name: str) -> int:
    text = environ.get(name) or "0"
    if not _NUMBER.fullmatch(text):
        raise UsageError(f"{name} must be a whole number, not {quoted(text)}")
    return int(text)


def _tasks_per_node(text: str) -> int | None:
    """Parse a list such as 2(x3),1."""
    parts = [_TASK_COUNT.fullmatch(part) for part in text.split(",")]
    if not all(parts):
        raise UsageError(f"SLURM_STEP_TASKS_PER_NODE must be counts such as 2(x3),1, not {quoted(text)}")
    counts = {int(part[1]) for part in parts if part}
    return counts.pop() if len(counts) == 1 else None


def _gpus(environ: Mapping[str, str]) -> int:
    allocated = _number(environ, "SLURM_GPUS_ON_NODE")
    visible = environ.get("CUDA_VISIBLE_DEVICES")
    if visible is None:
        return allocated
    return min(allocated, sum(one.strip() not in ("", "-1") for one in visible.split(",")))


def _in_batch_script(environ: Mapping[str, str]) -> bool:
    """Detect a batch job that was submitted from within a step, and inherited that step's variables."""
    if environ.get("ENVIRONMENT") != "BATCH" or not (pid := _number(environ, "SLURM_TASK_PID")):
        return False
    with contextlib.suppress(psutil.Error):
        task = psutil.Process(pid)
        if any(word.endswith("/slurm_script") for word in task.cmdline()[:3]):
            return True
        title = " ".join(psutil.Process(task.ppid()).cmdline())  # the script may have used exec
        return f"[{environ['SLURM_JOB_ID']}.batch]" in title
    return False


def _has_terminal() -> bool:
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NONBLOCK))
    except OSError:
        return False
    return True
