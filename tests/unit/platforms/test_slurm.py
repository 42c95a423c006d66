"""Slurm preemption against fake Slurm commands: the order of calls, errors and timeouts."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from keepstep.core.actions import FindPreemptible, PreemptMachine, ReturnMachine
from keepstep.core.events import MachinePreempted, MachineReturned, PreemptibleFound, PreemptionEvent
from keepstep.platforms.slurm import preemption
from keepstep.platforms.slurm.preemption import Slurm
from keepstep.system.subprocesses import run_program

RUNS = "11|n1|1|5|2026-01-01\n12|n2|1|5|2026-01-02\n13|n3|1|9|2026-01-03\n14|n[4-5]|2|1|2026-01-04\n"
TAKE = PreemptMachine(number=1, machine="n1", lent_job="11", node="borrowed-1")


class Commands:
    """Fake Slurm commands on PATH that record their calls."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        for name in ("sinfo", "squeue", "scontrol", "sbatch", "scancel"):
            self.script(name, "")

    def script(self, name: str, script: str) -> None:
        path = self.folder / name
        path.write_text(f'#!/bin/sh\necho "{name} $*" >> {self.folder}/calls\n{script}\n')
        path.chmod(0o755)

    def calls(self) -> list[str]:
        return (self.folder / "calls").read_text().splitlines()


@pytest.fixture
def commands(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Commands:
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    found = Commands(tmp_path)
    found.script("sinfo", "echo 'n6|scav|idle'; echo 'n7|train*|idle~'")
    found.script(
        "squeue",
        f"""case "$*" in
        *RUNNING*) printf '{RUNS}' ;;
        *"--nodelist n1"*) echo 11 ;;
        *"--nodelist n2"*) echo 12 ;;
        *"--nodelist n3"*) echo 13 ;;
        *"--jobs 77"*) echo "RUNNING None" ;;
        esac""",
    )
    found.script("scontrol", 'echo "JobId=$4 Requeue=1 BatchFlag=1"')
    found.script("sbatch", "echo 77")
    return found


def make_slurm() -> Slurm:
    return Slurm(job="gpt", partition="scav", own_partition="", agent=lambda node: ["agent", node])


def execute(item: Slurm, *actions: FindPreemptible | PreemptMachine | ReturnMachine) -> list[PreemptionEvent]:
    async def all_of_them() -> list[PreemptionEvent]:
        return [await item.execute(action) for action in actions]

    return asyncio.run(all_of_them())


def test_idle_machine_is_preferred_over_preemption(commands: Commands) -> None:
    commands.script("sinfo", "echo 'n6|scav|idle'; echo 'n7|train*|idle'")
    idle = PreemptMachine(number=1, machine="n7", lent_job="", node="borrowed-1")
    found, taken, again = execute(make_slurm(), FindPreemptible(number=1), idle, FindPreemptible(number=2))
    assert found == PreemptibleFound(number=1, machine="n7")
    assert isinstance(taken, MachinePreempted) and (taken.agent_job, taken.detail) == ("77", "")
    assert not [call for call in commands.calls() if "requeuehold" in call]
    assert again == PreemptibleFound(number=2, job="12", machine="n2"), "the idle machine was already tried"


def test_agent_is_submitted_exclusively_before_the_victim_is_requeued(commands: Commands) -> None:
    found, taken, back = execute(
        make_slurm(), FindPreemptible(number=1), TAKE, ReturnMachine(number=1, lent_job="11", agent_job="")
    )
    assert found == PreemptibleFound(number=1, job="12", machine="n2"), (
        "lowest priority, then latest submission"
    )
    assert isinstance(taken, MachinePreempted) and (taken.agent_job, taken.detail) == ("77", "")
    calls = commands.calls()
    queued = next(index for index, call in enumerate(calls) if call.startswith("sbatch"))
    assert "--nodelist n1 --exclusive --mem 0" in calls[queued] and "exec agent borrowed-1" in calls[queued]
    assert calls[queued + 1] == "scontrol requeuehold 11"
    assert back == MachineReturned(number=1)
    assert calls[-2:] == ["scancel --full --me --name keepstep-gpt-1", "scontrol release 11"]


def test_job_that_cannot_be_requeued_is_skipped(commands: Commands) -> None:
    commands.script(
        "scontrol", 'case "$4" in 12) echo "Requeue=0 BatchFlag=1" ;; *) echo "Requeue=1 BatchFlag=1" ;; esac'
    )
    assert execute(make_slurm(), FindPreemptible(number=1)) == [
        PreemptibleFound(number=1, job="11", machine="n1")
    ]
    commands.script("scontrol", 'echo "Requeue=1 BatchFlag=0"')
    [none] = execute(make_slurm(), FindPreemptible(number=1))
    assert isinstance(none, PreemptibleFound) and not none.machine and "no requeueable job" in none.detail


def test_errors_are_reported_and_release_fails_only_for_a_held_job(commands: Commands) -> None:
    denied = "echo 'error: Access/permission denied' >&2; exit 1"
    back = ReturnMachine(number=1, lent_job="11", agent_job="77")
    commands.script("scontrol", denied)
    [taken] = execute(make_slurm(), TAKE)
    detail = "scontrol requeuehold: error: Access/permission denied"
    assert taken == MachinePreempted(number=1, agent_job="77", detail=detail)
    for shown, outcome in (
        ("echo Priority=9 JobState=RUNNING", ""),
        ("echo 'Invalid job id specified' >&2; exit 1", ""),
        ("echo Priority=0 JobState=PENDING", "scontrol release: error: Access/permission denied"),
    ):
        commands.script("scontrol", f'case "$1" in release) {denied} ;; *) {shown} ;; esac')
        assert execute(make_slurm(), back) == [MachineReturned(number=1, detail=outcome)]


@pytest.mark.parametrize(
    ("silent", "action"),
    [
        ("sinfo", FindPreemptible(number=1)),
        ("squeue", FindPreemptible(number=1)),
        ("scontrol", FindPreemptible(number=1)),
        ("sbatch", TAKE),
        ("scontrol", TAKE),
        ("squeue", TAKE),
        ("scancel", ReturnMachine(number=1, lent_job="11", agent_job="77")),
        ("scontrol", ReturnMachine(number=1, lent_job="11", agent_job="77")),
    ],
)
def test_hung_command_is_killed_and_reported(
    commands: Commands,
    monkeypatch: pytest.MonkeyPatch,
    silent: str,
    action: FindPreemptible | PreemptMachine | ReturnMachine,
) -> None:
    async def run_others_patiently(*command, timeout_s, **options):
        """The commands that answer must not time out on a busy machine."""
        return await run_program(*command, timeout_s=timeout_s if command[0] == silent else 60, **options)

    monkeypatch.setattr(preemption, "COMMAND_TIMEOUT_S", 1.0)
    monkeypatch.setattr(preemption, "run_program", run_others_patiently)
    commands.script(silent, f"echo $$ > {commands.folder}/pid; exec sleep 600")
    [answer] = execute(make_slurm(), action)
    assert answer.detail == f"{silent} did not answer within 1 s"
    assert not Path("/proc", (commands.folder / "pid").read_text().strip()).exists()


def test_agent_start_timeout_includes_slurms_reason(
    commands: Commands, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(preemption, "FREE_TIMEOUT_S", 0.2)
    commands.script("squeue", "echo 'PENDING Priority'")
    [taken] = execute(make_slurm(), TAKE)
    assert isinstance(taken, MachinePreempted) and taken.agent_job == "77"
    assert taken.detail == "the agent's job 77 did not start within 0.2 s: PENDING Priority"


def test_machine_shared_with_a_hidden_job_is_not_preempted(
    commands: Commands, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SQUEUE_USERS", "me")
    commands.script(
        "squeue",
        f"""case "$SQUEUE_USERS $*" in
        *RUNNING*) printf '{RUNS}' ;;
        " --all"*"--nodelist n2"*) echo 12; echo 99 ;;
        *"--nodelist n2"*) echo 12 ;;
        *"--nodelist n1"*) echo 11 ;;
        esac""",
    )
    assert execute(make_slurm(), FindPreemptible(number=1)) == [
        PreemptibleFound(number=1, job="11", machine="n1")
    ]


def test_wait_for_the_agents_job_backs_off(commands: Commands, monkeypatch: pytest.MonkeyPatch) -> None:
    pauses: list[float] = []

    async def sleep(seconds: float) -> None:
        pauses.append(seconds)
        if len(pauses) == 7:
            commands.script("squeue", "echo 'RUNNING None'")

    monkeypatch.setattr(asyncio, "sleep", sleep)
    commands.script("squeue", "echo 'PENDING Resources'")
    [taken] = execute(make_slurm(), TAKE)
    assert (taken.detail, pauses) == ("", [0.1, 0.2, 0.4, 0.8, 1.6, 2.0, 2.0])
