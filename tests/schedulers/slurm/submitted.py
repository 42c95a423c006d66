"""Submit a job as a user would, watch it, and break its nodes.

Its processes are not preforked, because Slurm must find them among its own descendants.
"""

from __future__ import annotations

import contextlib
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

import psutil

from keepstep.client.job import get_json
from keepstep.client.step_reports import RunReports, compare
from keepstep.errors import KeepstepError
from keepstep.ledger.checkpoints import list_checkpoints
from keepstep.ledger.rundir import RunDirectory
from tests.integration.jobs import DDP, SCRIPT, FinishedJob
from tests.integration.nodes import permit
from tests.integration.slurm import Slurm, slurmd_command
from tests.support.processes import cut_power
from tests.support.step_reports import merge, read_reports
from tests.support.waiting import wait_until

T = TypeVar("T")
WAIT_S = 240.0
ENDED = ("COMPLETED", "FAILED", "CANCELLED", "TIMEOUT", "NODE_FAIL")


def submit(lab: Slurm, folder: Path, *words: str, **variables: str) -> subprocess.CompletedProcess[str]:
    """Run `keepstep submit slurm` in `folder`."""
    folder.mkdir(exist_ok=True)
    return subprocess.run(
        [sys.executable, "-m", "keepstep", "submit", "slurm", *words],
        cwd=folder,
        env={**lab.environment, "OMP_NUM_THREADS": "1", "KEEPSTEP_FINGERPRINT": "1", **variables},
        capture_output=True,
        text=True,
        timeout=WAIT_S,
        check=False,
    )


class Submitted:
    """A job named "demo" that was submitted from `folder`."""

    def __init__(self, lab: Slurm, folder: Path, job: str) -> None:
        self.lab, self.folder, self.id = lab, folder, job
        self.run = RunDirectory(folder / "keepstep-runs" / f"demo-{job}")
        self._permitted = 0

    @classmethod
    def start(cls, lab: Slurm, folder: Path, *words: str, **variables: str) -> Submitted:
        done = submit(lab, folder, "--name", "demo", *words, **variables)
        found = re.match(r"Submitted batch job (\d+)\n", done.stdout)
        assert found and not done.returncode, done.stdout + done.stderr
        return cls(lab, folder, found[1])

    @classmethod
    def training(cls, lab: Slurm, folder: Path, *options: str) -> Submitted:
        """Submit the DDP script, which runs only the steps that `train` permits."""
        folder.mkdir()
        permit(folder, 0)
        return cls.start(lab, folder, *options, str(SCRIPT), *DDP, "--permit", str(folder / "permit"))

    def field(self, name: str) -> str:
        found = re.search(rf"\b{name}=(\S*)", self.lab.run("scontrol", "--oneliner", "show", "job", self.id))
        assert found, name
        return found[1]

    def output(self) -> str:
        files = [*self.folder.glob("slurm-*.out"), *self.run.path.glob("slurm/*.out")]
        files += self.run.path.glob("controller-*/console.txt")
        return "\n".join(path.read_text(errors="replace") for path in files)

    def status(self) -> dict[str, Any]:
        """Return the live status, or {} if no controller answers."""
        with contextlib.suppress(KeepstepError):
            if address := self.run.latest().address():
                return dict(get_json(address, "/api/status"))
        return {}

    def node_of(self, rank: int) -> str:
        return next((one["node"] for one in self.status().get("nodes", ()) if rank in one["ranks"]), "")

    def replacements(self) -> dict[str, str]:
        """Return the node of each unfinished replacement job; "" while it is queued."""
        listed = self.lab.run("squeue", "-h", "--name", f"keepstep-spare-{self.id}", "--format", "%i|%N")
        return dict(line.split("|") for line in listed.splitlines())

    def wait_for(self, condition: Callable[[], T], what: str, *, may_end: bool = False) -> T:
        return wait_until(
            condition,
            WAIT_S,
            what,
            poll_s=0.25,
            ended=lambda: not may_end and self.field("JobState") in ENDED,
            details=lambda: f"{self.lab.run('squeue', '--states', 'all')}\n{self.output()}",
        )

    def wait_for_end(self) -> str:
        """Return the final state, once the job has no replacement jobs either."""
        self.wait_for(lambda: self.field("JobState") in ENDED, "the job's end")
        self.wait_for(lambda: not self.replacements(), "the replacement jobs to end", may_end=True)
        return self.field("JobState")

    def wait_for_spare(self, node: str) -> None:
        def is_ready() -> bool:
            workers = self.status().get("workers", ())
            return any(one["node"] == node and one["state"] in ("warm", "hot") for one in workers)

        self.wait_for(is_ready, f"a spare on {node}")

    def train(self, steps: int) -> None:
        """Permit this many more steps, and wait for them."""
        self._permitted += steps
        permit(self.folder, self._permitted)
        self.wait_for(self._has_caught_up, f"step {self._permitted}")

    def wait_for_save(self) -> None:
        """Wait for the save that precedes a stop. It needs a step to end, so permit steps one by one."""
        saves = self._checkpoints()
        self.wait_for(self._is_stopping, "a stop")
        while self._checkpoints() <= saves:
            self._permitted += 1
            permit(self.folder, self._permitted)
            self.wait_for(lambda: self._has_caught_up() or self._checkpoints() - saves, "a step or the save")

    def wait_for_requeue(self, restarts: int) -> None:
        """Wait until the job is requeued, and start its next attempt."""
        self.wait_for(lambda: self.field("Restarts") == str(restarts), f"requeue {restarts}", may_end=True)
        self.wait_for(lambda: self.field("JobState") == "PENDING", "the nodes to clean up")
        # Slurm holds a requeued job for two minutes. Its new credentials only need a later second than the old.
        self.lab.run("scontrol", "update", f"JobId={self.id}", "StartTime=now+2seconds")
        self.wait_for((self.run.path / "slurm" / f"{self.id}.{restarts}.json").exists, "the next attempt")

    def _checkpoints(self) -> set[str]:
        return {entry.name for entry in list_checkpoints(self.run.path / f"checkpoints-{self.id}")}

    def _is_stopping(self) -> bool:
        this_attempt = self.output().rpartition("the previous run's logs were moved")[2]
        return "saving a checkpoint first" in this_attempt

    def finish(self, baseline: FinishedJob) -> None:
        """Run the remaining steps, and assert that the job completes with the baseline's results."""
        permit(self.folder, 1_000_000)
        assert self.wait_for_end() == "COMPLETED", self.output()
        comparison = compare(baseline.reports, self.reports())
        assert comparison.identical, f"{comparison.difference}\n{self.output()}"

    def reports(self) -> RunReports:
        return merge(read_reports(path) for path in (*self.run.path.glob("previous-*"), self.run.path))

    def _has_caught_up(self) -> bool:
        reports = read_reports(self.run.path)
        return all(self._permitted - 1 in reports.counted(rank) for rank in (0, 1))


def processes_on(lab: Slurm, node: str, command: str = "") -> list[psutil.Process]:
    """Return the processes of all jobs on one node of this cluster, or those of `keepstep COMMAND`."""
    found = []
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error):
            environ = process.environ()
            if (environ.get("SLURM_CONF"), environ.get("SLURMD_NODENAME")) == (
                lab.environment["SLURM_CONF"],
                node,
            ) and (not command or process.cmdline()[2:4] == ["keepstep", command]):
                found.append(process)
    return found


def kill_command(lab: Slurm, node: str, command: str) -> None:
    """Kill the process on a node that runs `keepstep COMMAND`."""
    for process in processes_on(lab, node, command):
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()


def power_off(lab: Slurm, node: str) -> None:
    """Kill everything on a node at once, so that nothing reports to slurmctld."""
    processes = processes_on(lab, node)
    parents = set()
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            if (parent := process.parent()) and parent.name() == "slurmstepd":
                parents.add(parent)
    lab.daemons[node].kill()
    cut_power((*parents, *processes))


def mark_down(lab: Slurm, node: str) -> None:
    """Do what slurmctld does after SlurmdTimeout."""
    lab.run("scontrol", "update", f"NodeName={node}", "State=DOWN", "Reason=not responding")


def repair(lab: Slurm, node: str) -> None:
    """Boot a node that is powered off and down. Slurm then returns it to service."""
    lab.daemons[node].wait()
    lab.daemons[node] = subprocess.Popen(
        slurmd_command(node, "-b"),
        env=lab.environment,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )

    def resume() -> bool:
        command = ["scontrol", "update", f"NodeName={node}", "State=RESUME"]
        subprocess.run(command, env=lab.environment, capture_output=True, timeout=20, check=False)
        return lab.run("sinfo", "-h", "-p", "train", "-n", node, "-o", "%t") in ("idle", "alloc")

    wait_until(resume, WAIT_S, f"{node} to return to service", poll_s=1.0)
