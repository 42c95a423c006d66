"""Submit, inspect, requeue and cancel Slurm jobs. Every function raises SchedulerError if Slurm does not comply."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

from keepstep import clock
from keepstep.inputs.messages import quoted
from keepstep.platforms.api import SchedulerError, call_scheduler
from keepstep.platforms.slurm.allocation import node_names

QUERY_TIMEOUT_S = 15.0
# Newer releases give a job its reason for waiting only when the scheduler runs, by default within 3 s.
REASON_TIMEOUT_S = 5.0
REASON_POLL_S = 0.5
# A user's default filters would hide jobs, and an allocation's variables would constrain a job submitted from it.
_FOREIGN = ("SQUEUE_", "SCANCEL_", "SINFO_", "SLURM_", "SBATCH_ARRAY", "SBATCH_WAIT")
_NEEDED = ("SLURM_CONF", "SLURM_CONF_SERVER", "SLURM_JWT")
_RECORD = "State:|,Reason:|,RestartCnt:|,NodeList:|,exit_code:|,PreemptTime:"
# Reasons for waiting that no other job's end will remove.
_NEVER_STARTS = re.compile(
    r"Partition(TimeLimit|NodeLimit|Config)|BadConstraints|PerJob|NotAllowed|Invalid(QOS|Acc)"
)
_SIGKILL_STATUS = ("9", "0:9")  # squeue prints a wait status, or CODE:SIGNAL in later releases
# A later release may add states. Those count as neither active, queued nor ended.
_ACTIVE = ("RUNNING", "SUSPENDED", "STOPPED", "RESIZING", "CONFIGURING", "SIGNALING")
_QUEUED = (
    "PENDING",
    "EXPEDITING",
    "REQUEUED",
    "REQUEUE_FED",
    "REQUEUE_HOLD",
    "RESV_DEL_HOLD",
    "SPECIAL_EXIT",
)
_ENDED = (
    *("COMPLETED", "CANCELLED", "FAILED", "TIMEOUT", "NODE_FAIL", "PREEMPTED"),
    *("BOOT_FAIL", "DEADLINE", "OUT_OF_MEMORY", "REVOKED"),
)

Warn = Callable[[str], None]


@dataclass(frozen=True, slots=True, kw_only=True)
class JobRecord:
    """What Slurm knows about a job.

    Attributes:
        restarts: How often it was requeued.
        nodes: The allocation without its failed nodes. Once the job ends, those that are still cleaning up.
        script_killed: Whether it ends because its batch script got SIGKILL, and not because it was cancelled.
    """

    state: str
    reason: str
    restarts: int
    nodes: tuple[str, ...]
    script_killed: bool
    preempted: bool

    @property
    def is_active(self) -> bool:
        return self.state in _ACTIVE

    @property
    def is_queued(self) -> bool:
        return self.state in _QUEUED

    @property
    def has_ended(self) -> bool:
        """Whether the state is final. A job that is COMPLETING may still go back into the queue."""
        return self.state in _ENDED

    def has_lost(self, batch_host: str) -> bool:
        """Return whether the batch host has failed. With --no-kill, the job then fails or runs without its script."""
        if self.state == "RUNNING":
            return bool(self.nodes) and batch_host not in self.nodes
        return self.state in ("COMPLETING", "FAILED") and self.script_killed


@dataclass(frozen=True, slots=True, kw_only=True)
class ListedJob:
    """An unfinished job. While it waits for `reason`, its `node` is empty."""

    id: str
    node: str
    reason: str


def submit(script: str, options: Sequence[str], *, unset_variables: Collection[str] = ()) -> str:
    """Submit a batch script and return the job id. Unlike #SBATCH lines, `options` override SBATCH_ variables."""
    try:
        answer = call_slurm("sbatch", "--parsable", *options, stdin=script, unset_variables=unset_variables)
    except SchedulerError as error:
        if error.timed_out or "timed out" in error.stderr:
            raise SchedulerError(f"{error}. The job may have been queued: see squeue --me") from None
        raise
    if (found := re.search(r"^([0-9]+)(;\S+)?$", answer, re.MULTILINE)) is None:
        raise SchedulerError(f"sbatch printed {quoted(answer)} instead of a job id: see squeue --me")
    return found[1]


def check_schedulable(options: Sequence[str], script: str = "#!/bin/sh\n") -> None:
    """Check that the nodes which are in service could run such a job. The partition's limits are not checked."""
    call_slurm("sbatch", "--test-only", *options, stdin=script)


def submit_if_schedulable(script: str, options: Sequence[str]) -> str:
    """Like `submit`, but leave no job that can never start. By default, Slurm keeps those in the queue."""
    check_schedulable(options, script)
    job = submit(script, options)
    if os.environ.get("SLURM_CLUSTERS") or os.environ.get("SBATCH_CLUSTERS"):
        return job  # on this cluster, the id may be another job's
    try:
        reason = _why_never_starts(job)
    except (SchedulerError, KeyboardInterrupt):
        return job  # it is queued, and nothing is known against it
    if reason is not None:
        problem = f"Slurm cannot schedule this job ({reason})"
        try:
            cancel(job)
        except SchedulerError as error:
            raise SchedulerError(f"{problem}, and {error}: run scancel {job}") from None
        raise SchedulerError(f"{problem}: check the limits of its partition, account and QOS")
    return job


def _why_never_starts(job: str) -> str | None:
    """Wait briefly for the scheduler to examine a new job, and return its reason if that is permanent."""
    until_s = clock.running_s() + REASON_TIMEOUT_S
    while (record := describe(job)) is not None and record.is_queued:
        if _NEVER_STARTS.search(record.reason):
            # With several partitions, the reason concerns only the one that the scheduler tried last.
            return None if "," in _squeue("--jobs", job, "--format", "%P") else record.reason
        if record.reason != "None" or clock.running_s() >= until_s:
            break
        time.sleep(REASON_POLL_S)
    return None


def describe(job: str) -> JobRecord | None:
    """Return the job's record, or None if Slurm no longer has one."""
    try:
        line = _squeue("--jobs", job, "--states", "all", "--Format", _RECORD)
    except SchedulerError as error:
        if "Invalid job id" in error.stderr:
            return None
        raise
    if not line:
        return None
    fields = [field.strip() for field in line.split("|")]
    if len(fields) != 6 or not fields[2].isdecimal():
        raise SchedulerError(f"squeue printed {quoted(line)} instead of a job's record")
    state, reason, restarts, nodes, status, preempt_time = fields
    return JobRecord(
        state=state,
        reason=reason,
        restarts=int(restarts),
        nodes=tuple(node_names(nodes)) if nodes else (),
        script_killed=status in _SIGKILL_STATUS and reason.startswith(("JobLaunchFailure", "RaisedSignal")),
        preempted=preempt_time[:1].isdecimal(),
    )


def named(name: str) -> list[ListedJob]:
    """Return this user's unfinished jobs with this name, oldest first."""
    lines = _squeue("--user", str(os.getuid()), "--name", name, "--sort", "i", "--format", "%i|%T|%N|%r")
    rows = (line.split("|", 3) for line in lines.splitlines() if line.count("|") >= 3)
    return [
        ListedJob(id=job, node="" if state == "CONFIGURING" else node, reason=reason.removeprefix("None"))
        for job, state, node, reason in rows
        if state != "COMPLETING"
    ]


def excluded_nodes(job: str) -> list[str]:
    """Return the nodes that a job must not get."""
    hostlist = _squeue("--jobs", job, "--states", "all", "--format", "%x")
    return list(node_names(hostlist)) if hostlist not in ("", "(null)") else []


def set_excluded_nodes(job: str, names: Sequence[str]) -> None:
    """Replace the nodes that a job must not get. Its owner may do that while it is queued."""
    call_slurm("scontrol", "update", f"JobId={job}", f"ExcNodeList={','.join(names)}")


def requeue(job: str) -> None:
    call_slurm("scontrol", "requeue", job)


def cancel(job: str) -> None:
    call_slurm("scancel", "--quiet", job)


def cancel_named(name: str, *, only_waiting: bool = False) -> None:
    """Cancel this user's jobs with this name."""
    state = ("--state", "PENDING") if only_waiting else ()
    call_slurm("scancel", "--quiet", "--user", str(os.getuid()), "--name", name, *state)


def _squeue(*arguments: str) -> str:
    return call_slurm("squeue", "--all", "--noheader", *arguments)


def call_slurm(*command: str, stdin: str = "", unset_variables: Collection[str] = ()) -> str:
    """Run a command without the caller's filters and formats, and return its output. Times are Unix times."""
    environ = {
        name: value for name, value in os.environ.items() if name in _NEEDED or not name.startswith(_FOREIGN)
    }
    for name in unset_variables:
        environ.pop(name, None)
    if command[0] == "sbatch":  # a site's submission filter can be slow
        environ |= {name: os.environ[name] for name in ("SLURM_CLUSTERS",) if name in os.environ}
        return call_scheduler(command, stdin=stdin, environ=environ)
    environ["SLURM_TIME_FORMAT"] = "%s"
    return call_scheduler(command, environ=environ, timeout_s=QUERY_TIMEOUT_S)
