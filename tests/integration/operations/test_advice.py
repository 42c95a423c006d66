"""Follow the printed advice for resuming a job and for adding a node, and check that it does what it says."""

from __future__ import annotations

import contextlib
import re
import signal
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from keepstep.errors import KeepstepError
from keepstep.tools.local_job import workers_of
from tests.integration.jobs import environment, keepstep
from tests.integration.slurm import missing, slurm
from tests.support.advice import SCRIPT, advised
from tests.support.job import KEEPSTEP, Job, free_port
from tests.support.needs import needs
from tests.support.processes import cut_power

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]


class AdvisedJob(Job):
    """A job with one rank, in a directory whose name needs quotes."""

    def start(self, *command: str, **variables: str) -> None:
        self.launch(command, environment(**variables), cwd=self.run_dir.parent)

    def follow(self, output: str, introduction: str, **variables: str) -> None:
        """Run a printed command as if on another machine."""
        self.start(
            *advised(output, introduction),
            KEEPSTEP_ADVERTISE=f"127.0.0.{len(self.launchers) + 1}",
            **variables,
        )

    def shown(self) -> str:
        return keepstep("status", str(self.run_dir))

    def has(self, key: str) -> object:
        with contextlib.suppress(KeepstepError):
            status = self.status()
            return status["live"] and status[key]
        return None

    def add_node(self, **variables: str) -> None:
        """Follow the status's advice, and wait for the spare that it promises."""
        self.until(lambda: self.has("published"), "training")
        self.follow(self.shown(), "spares: none of 1, and no free slot: add a node with", **variables)
        self.until(lambda: self.status()["spares"]["warm"] + self.status()["spares"]["hot"], "a spare")
        assert len(self.status()["nodes"]) == 2 and "no free slot" not in self.shown()

    def interrupt(self) -> int:
        """Press Ctrl-C, and return the step from which the same command is said to resume."""
        self.until(lambda: self.has("published"), "training")
        self.process.send_signal(signal.SIGINT)
        assert self.exit_codes()[0] == 130, self.output
        self.launchers.clear()
        shown = self.shown()
        saved = re.search(r"step (\d+) is saved, and the same command resumes from it", shown)
        assert saved and "  stopped  " in shown and "error:" not in self.output, shown + self.output
        return int(saved[1])

    def assert_resumes_at(self, step: int) -> None:
        resumed = self.until(lambda: (self.has("checkpoints") or {}).get("resumed"), "the resume")
        assert resumed["step"] == step, self.output


@pytest.fixture
def job(tmp_path: Path) -> Iterator[AdvisedJob]:
    (tmp_path / "train.py").write_text(SCRIPT)
    job = AdvisedJob(tmp_path / "my run", tmp_path / "console.txt", 180.0)
    try:
        yield job
    finally:
        launchers = [psutil.Process(launcher.pid) for launcher in job.launchers if launcher.poll() is None]
        descendants = [child for parent in launchers for child in parent.children(recursive=True)]
        cut_power([*launchers, *descendants])
        # Workers come from the tests' prefork server, so they are not among the descendants.
        # Those of `keepstep agent` keep training after their agent has died.
        for run_dir in tmp_path.glob("keepstep-runs/*"):
            cut_power(workers_of(run_dir).values())
        job.exit_codes()


def options(job: Job) -> tuple[str, ...]:
    return ("--log-dir", str(job.run_dir), "--checkpoint-dir", "saves", "--spares", "1", "train.py")


def test_advice_for_keepstep_run(job: AdvisedJob) -> None:
    bind = f"127.0.0.1:{free_port()}"
    command = (*KEEPSTEP, "run", "--bind", bind, "--slots", "1", *options(job))
    job.start(*command)
    job.add_node()
    step = job.interrupt()
    job.start(*command)
    job.assert_resumes_at(step)


def test_advice_for_a_controller_with_agents(job: AdvisedJob) -> None:
    def start() -> None:
        job.console.write_text("")
        job.start(*KEEPSTEP, "controller", *options(job))
        job.until(lambda: "nodes join with" in job.output and (job.run_dir / "token").exists())
        job.follow(job.output, "nodes join with:")

    start()
    job.add_node()
    step = job.interrupt()
    assert "once the agents are started again" in job.shown()
    start()
    job.assert_resumes_at(step)


@pytest.mark.root
@needs("slurmctld", not missing(), missing())
def test_advice_under_srun(job: AdvisedJob, tmp_path: Path) -> None:
    with slurm(tmp_path / "slurm", kill_wait_s=120) as lab:
        cluster = {"SLURM_CONF": lab.environment["SLURM_CONF"]}
        layout = ("--bind", f"127.0.0.1:{free_port()}", "--slots", "1")
        command = ("srun", "--nodes=1", *KEEPSTEP, "run", *layout, *options(job))
        job.start(*command, **cluster)
        job.add_node(**cluster)
        assert len(set(lab.run("squeue", "--noheader", "--format", "%N").split())) == 2
        lab.run("scancel", "--signal=INT", job.status()["origin"]["slurm_job"])
        job.exit_codes()
        job.launchers.clear()
        saved = re.search(r"step (\d+) is saved, and the same command resumes from it", job.shown())
        assert saved, job.output
        job.start(*command, **cluster)
        job.assert_resumes_at(int(saved[1]))
