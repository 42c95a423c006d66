"""Slurm as a lender of machines: an idle one, or a low-priority job is sent back and an agent runs in its place.

It carries out what the core has decided and answers with an event. Slurm's own commands do the work, each with a
timeout: they hang while its controller is down. The agent's job is queued for its machine *before* the lender's is sent
back: on a busy cluster a machine that is free for a moment goes to whoever waits. Which job is sent back: one that
may be requeued and has a machine to itself, of the partition named, of the lowest priority, and of those the last one
submitted; machines that were tried before come last.
"""

from __future__ import annotations

import asyncio
import contextlib
import shlex
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from keepstep.core.actions import FindPreemptible, PreemptMachine, ReturnMachine
from keepstep.core.events import MachinePreempted, MachineReturned, PreemptibleFound, PreemptionEvent

COMMAND_TIMEOUT_S = 10.0
FREE_TIMEOUT_S = 60.0  # Slurm may give the job its own grace period
IDLE_TIMEOUT_S = 10.0  # an idle machine that does not take the agent at once is kept for somebody else
LOOK_S = 0.1
MAX_OUTPUT = 1 << 20
MOST_LOOKED_AT = 20  # jobs


class SlurmError(Exception):
    """A command failed, or did not answer in time; one line."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Slurm:
    """`partition`: whose jobs are sent back. `own_partition`: where the agents run ("": Slurm's default one).

    `job`: the name of the agents' Slurm jobs begins with it. `agent(node)`: the command line of an agent of that name.
    """

    job: str
    partition: str
    own_partition: str
    agent: Callable[[str], Sequence[str]]
    _tried: set[str] = field(default_factory=set, init=False)  # machines

    async def carry_out(self, action: FindPreemptible | PreemptMachine | ReturnMachine) -> PreemptionEvent:
        """One step. Never raises: what goes wrong is part of the answer."""
        match action:
            case FindPreemptible():
                try:
                    job, machine = await self._find()
                except SlurmError as error:
                    return PreemptibleFound(number=action.number, detail=str(error))
                return PreemptibleFound(number=action.number, job=job, machine=machine)
            case PreemptMachine():
                began_s, agent_job = time.monotonic(), ""
                self._tried.add(action.machine)
                try:
                    agent_job = await self._queue_agent(action)
                    if action.lent_job:
                        await _run("scontrol", "requeuehold", action.lent_job)
                    await self._await_start(agent_job, FREE_TIMEOUT_S if action.lent_job else IDLE_TIMEOUT_S)
                except SlurmError as error:
                    return MachinePreempted(number=action.number, agent_job=agent_job, detail=str(error))
                seconds = time.monotonic() - began_s
                return MachinePreempted(number=action.number, agent_job=agent_job, seconds=seconds)
            case ReturnMachine():
                try:
                    # By its name: a controller that was restarted may never have heard its number.
                    await _run("scancel", "--full", "--me", "--name", self._name(action.number))
                    if action.lent_job:
                        await self._release(action.lent_job)
                except SlurmError as error:
                    return MachineReturned(number=action.number, detail=str(error))
                return MachineReturned(number=action.number)

    def _name(self, number: int) -> str:
        return f"keepstep-{self.job}-{number}"

    async def _find(self) -> tuple[str, str]:
        """A machine and the job that must leave it; "" for that of an idle one."""
        if machine := await self._idle():
            return "", machine
        listed = await _run(
            *("squeue", "--noheader", "--states", "RUNNING", "--partition", self.partition),
            *("--format", "%i|%N|%D|%Q|%V"),
        )
        found = []
        for line in listed.splitlines():
            words = line.strip().split("|")
            if len(words) == 5 and words[2] == "1" and words[3].isdecimal():
                job, machine, _, priority, submitted = words
                found.append((machine not in self._tried, -int(priority), submitted, len(job), job, machine))
        for *_, job, machine in sorted(found, reverse=True)[:MOST_LOOKED_AT]:
            there = await _run("squeue", "--noheader", "--nodelist", machine, "--format", "%i")
            if there.split() == [job] and await _may_return(job):
                return job, machine
        raise SlurmError(
            f"no machine is idle, and no job of partition {self.partition} that may be requeued has one to itself"
        )

    async def _idle(self) -> str:
        """An idle machine of the agents' partition that was not tried before; "": none."""
        listed = await _run("sinfo", "--noheader", "--Node", "--states", "idle", "--format", "%N|%P|%t")
        for line in listed.splitlines():
            machine, partition, state = (*line.strip().split("|"), "", "")[:3]
            ours = partition.rstrip("*") == self.own_partition or (
                not self.own_partition and partition.endswith("*")
            )
            if ours and state == "idle" and machine not in self._tried:  # "idle~" is asleep, "idle*" silent
                return machine
        return ""

    async def _queue_agent(self, action: PreemptMachine) -> str:
        """The agent, as a job of its own that waits for that machine and wants all of it."""
        partition = ("--partition", self.own_partition) if self.own_partition else ()
        command = shlex.join(self.agent(action.node))
        return await _run(
            *("sbatch", "--parsable", "--no-requeue", "--job-name", self._name(action.number)),
            *("--nodes", "1", "--nodelist", action.machine, "--exclusive", "--mem", "0", *partition),
            *("--output", "/dev/null", "--wrap", f"exec {command}"),
        )

    async def _await_start(self, agent_job: str, limit_s: float) -> None:
        until_s = time.monotonic() + limit_s
        while (
            state := await _run("squeue", "--noheader", "--jobs", agent_job, "--format", "%T %r")
        ).startswith(("PENDING", "CONFIGURING")):
            if time.monotonic() >= until_s:
                raise SlurmError(f"the agent's job {agent_job} did not start within {limit_s:g} s: {state}")
            await asyncio.sleep(LOOK_S)
        if not state.startswith("RUNNING"):
            raise SlurmError(f"the agent's job {agent_job} has ended already")

    async def _release(self, job: str) -> None:
        """What is not held, because it was never sent back or somebody was faster, needs no release."""
        try:
            await _run("scontrol", "release", job)
        except SlurmError:
            if "Priority=0" in await _shown(job):  # what a held job has
                raise


async def _may_return(job: str) -> bool:
    """Whether Slurm would queue it again: a batch job that was not submitted with --no-requeue."""
    told = await _shown(job)
    return "Requeue=1" in told and "BatchFlag=1" in told


async def _shown(job: str) -> list[str]:
    """What Slurm knows of a job, as words like Requeue=1; none when it knows it no more."""
    try:
        return (await _run("scontrol", "--oneliner", "show", "job", job)).split()
    except SlurmError as error:
        if "Invalid job id" in str(error):
            return []
        raise


async def _run(*command: str) -> str:
    """What a command printed. Raises SlurmError."""
    try:
        process = await asyncio.create_subprocess_exec(
            *command,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )
    except OSError as error:
        raise SlurmError(f"{command[0]} cannot be run: {error.strerror}") from None
    try:
        out, err = await asyncio.wait_for(process.communicate(), COMMAND_TIMEOUT_S)
    except TimeoutError:
        raise SlurmError(f"{command[0]} did not answer within {COMMAND_TIMEOUT_S:g} s") from None
    finally:
        if process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()
    if process.returncode:
        lines = err.decode(errors="replace").strip().splitlines() or [f"exit code {process.returncode}"]
        raise SlurmError(f"{' '.join(command[:2])}: {lines[-1][:300]}")
    return out[:MAX_OUTPUT].decode(errors="replace").strip()
