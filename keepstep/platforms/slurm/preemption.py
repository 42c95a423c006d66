"""Obtains a machine from Slurm, either an idle one or by preempting a low-priority job, and starts an agent
on it.

Executes the core's actions with Slurm's commands and returns the results as events. Every command has a
timeout, because they hang while slurmctld is down. The agent's job is submitted *before* the victim is
requeued; otherwise a busy cluster would give the machine to another pending job.

The victim must be requeueable, run in the given partition and be the only job on its machine. Among those,
machines that were not tried yet come first, then the lowest priority, then the latest submission.
"""

from __future__ import annotations

import asyncio
import os
import shlex
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from keepstep import clock
from keepstep.core.actions import FindPreemptible, PreemptMachine, ReturnMachine
from keepstep.core.events import MachinePreempted, MachineReturned, PreemptibleFound, PreemptionEvent
from keepstep.system.subprocesses import run_program

COMMAND_TIMEOUT_S = 10.0
FREE_TIMEOUT_S = 60.0  # allows for the preempted job's grace period
IDLE_TIMEOUT_S = 10.0  # an idle machine that does not start the agent promptly is reserved for another job
# Every squeue is a request to slurmctld, so the pause between two of them doubles up to the maximum.
FIRST_POLL_S = 0.1
MAX_POLL_S = 2.0
# Without --all, jobs in hidden partitions and in those closed to this user are omitted.
SQUEUE = ("squeue", "--all", "--noheader")
MAX_OUTPUT = 1 << 20
MAX_CANDIDATES = 20  # jobs


class SlurmError(Exception):
    """A Slurm command failed or timed out."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Slurm:
    """Executes preemption actions on Slurm.

    Attributes:
        job: Keepstep's job name, used in the names of the agents' Slurm jobs.
        partition: The partition whose jobs may be preempted.
        own_partition: The partition in which agents run; "" for Slurm's default.
        agent: Returns the command line of an agent with the given node name.
    """

    job: str
    partition: str
    own_partition: str
    agent: Callable[[str], Sequence[str]]
    _tried: set[str] = field(default_factory=set, init=False)  # machines

    async def execute(self, action: FindPreemptible | PreemptMachine | ReturnMachine) -> PreemptionEvent:
        """Execute one action. Never raises; errors are returned in the event's `detail`."""
        match action:
            case FindPreemptible():
                try:
                    job, machine = await self._find()
                except SlurmError as error:
                    return PreemptibleFound(number=action.number, detail=str(error))
                return PreemptibleFound(number=action.number, job=job, machine=machine)
            case PreemptMachine():
                began_s, agent_job = clock.running_s(), ""
                self._tried.add(action.machine)
                try:
                    agent_job = await self._queue_agent(action)
                    if action.lent_job:
                        await _run("scontrol", "requeuehold", action.lent_job)
                    await self._await_start(agent_job, FREE_TIMEOUT_S if action.lent_job else IDLE_TIMEOUT_S)
                except SlurmError as error:
                    return MachinePreempted(number=action.number, agent_job=agent_job, detail=str(error))
                seconds = clock.running_s() - began_s
                return MachinePreempted(number=action.number, agent_job=agent_job, seconds=seconds)
            case ReturnMachine():
                try:
                    # Cancel by name, because a restarted controller may not know the job id.
                    await _run("scancel", "--full", "--me", "--name", self._name(action.number))
                    if action.lent_job:
                        await self._release(action.lent_job)
                except SlurmError as error:
                    return MachineReturned(number=action.number, detail=str(error))
                return MachineReturned(number=action.number)

    def _name(self, number: int) -> str:
        return f"keepstep-{self.job}-{number}"

    async def _find(self) -> tuple[str, str]:
        """Return the job to preempt and its machine. The job is "" if the machine is idle."""
        if machine := await self._idle():
            return "", machine
        listed = await _run(
            *(*SQUEUE, "--states", "RUNNING", "--partition", self.partition),
            *("--format", "%i|%N|%D|%Q|%V"),
        )
        found = []
        for line in listed.splitlines():
            fields = line.strip().split("|")
            if len(fields) == 5 and fields[2] == "1" and fields[3].isdecimal():
                job, machine, _, priority, submitted = fields
                found.append((machine not in self._tried, -int(priority), submitted, len(job), job, machine))
        for *_, job, machine in sorted(found, reverse=True)[:MAX_CANDIDATES]:
            jobs_on_machine = await _run(*SQUEUE, "--nodelist", machine, "--format", "%i")
            if jobs_on_machine.split() == [job] and await _is_requeueable(job):
                return job, machine
        raise SlurmError(
            f"no machine is idle, and no requeueable job in partition {self.partition} has a machine "
            "to itself"
        )

    async def _idle(self) -> str:
        """Return an untried idle machine in the agents' partition, or "" if there is none."""
        listed = await _run(
            "sinfo", "--all", "--noheader", "--Node", "--states", "idle", "--format", "%N|%P|%t"
        )
        for line in listed.splitlines():
            machine, partition, state = (*line.strip().split("|"), "", "")[:3]
            ours = partition.rstrip("*") == self.own_partition or (
                not self.own_partition and partition.endswith("*")
            )
            # "idle~" is powered down, "idle*" unresponsive.
            if ours and state == "idle" and machine not in self._tried:
                return machine
        return ""

    async def _queue_agent(self, action: PreemptMachine) -> str:
        """Submit the agent as an exclusive job on the chosen machine, and return its job id."""
        partition = ("--partition", self.own_partition) if self.own_partition else ()
        command = shlex.join(self.agent(action.node))
        return await _run(
            *("sbatch", "--parsable", "--no-requeue", "--job-name", self._name(action.number)),
            *("--nodes", "1", "--nodelist", action.machine, "--exclusive", "--mem", "0", *partition),
            *("--output", "/dev/null", "--wrap", f"exec {command}"),
        )

    async def _await_start(self, agent_job: str, limit_s: float) -> None:
        until_s, pause_s = clock.running_s() + limit_s, FIRST_POLL_S
        while (state := await _run(*SQUEUE, "--jobs", agent_job, "--format", "%T %r")).startswith(
            ("PENDING", "CONFIGURING")
        ):
            if clock.running_s() >= until_s:
                raise SlurmError(f"the agent's job {agent_job} did not start within {limit_s:g} s: {state}")
            await asyncio.sleep(min(pause_s, until_s - clock.running_s()))
            pause_s = min(2 * pause_s, MAX_POLL_S)
        if not state.startswith("RUNNING"):
            raise SlurmError(f"the agent's job {agent_job} has already ended")

    async def _release(self, job: str) -> None:
        """Release a held job. It is not an error if the job was never held or is already released."""
        try:
            await _run("scontrol", "release", job)
        except SlurmError:
            if "Priority=0" in await _job_attributes(job):  # held jobs have priority 0
                raise


async def _is_requeueable(job: str) -> bool:
    """Return whether the job can be requeued: a batch job submitted without --no-requeue."""
    attributes = await _job_attributes(job)
    return "Requeue=1" in attributes and "BatchFlag=1" in attributes


async def _job_attributes(job: str) -> list[str]:
    """Return the job's attributes, such as "Requeue=1", or an empty list if Slurm no longer knows the job."""
    try:
        return (await _run("scontrol", "--oneliner", "show", "job", job)).split()
    except SlurmError as error:
        if "Invalid job id" in str(error):
            return []
        raise


async def _run(*command: str) -> str:
    """Run a command and return its output. Raises SlurmError."""
    # A user's default filters, such as SQUEUE_USERS, would hide other jobs and machines.
    environment = {
        name: value for name, value in os.environ.items() if not name.startswith(("SQUEUE_", "SINFO_"))
    }
    try:
        done = await run_program(*command, env=environment, timeout_s=COMMAND_TIMEOUT_S)
    except TimeoutError:
        raise SlurmError(f"{command[0]} did not answer within {COMMAND_TIMEOUT_S:g} s") from None
    except OSError as error:
        raise SlurmError(f"cannot run {command[0]}: {error.strerror}") from None
    if done.returncode:
        lines = done.stderr.decode(errors="replace").strip().splitlines() or [f"exit code {done.returncode}"]
        raise SlurmError(f"{' '.join(command[:2])}: {lines[-1][:300]}")
    return done.stdout[:MAX_OUTPUT].decode(errors="replace").strip()
