"""The batch script records why it stops a job, and draws no conclusion from a run directory that fails for a while."""

import errno
import math
import os
import signal
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from keepstep.core.scheduling.requeue import JobEnd
from keepstep.errors import KeepstepError
from keepstep.launcher.slurm import requeue, supervisor
from keepstep.ledger.rundir import RunDirectory
from keepstep.ledger.store import Ledger
from keepstep.platforms.api import Submission
from keepstep.platforms.slurm.batch_script import BatchOptions

FINISHED = JobEnd(exit_code=0)
STATUS = {"draining": {}, "nodes": [{"state": "connected"}], "exit_code": None}


class Outage:
    """A supervisor on a simulated clock, whose run directory fails from `from_s` to `until_s`. Then the job finishes."""

    def __init__(self, monkeypatch, folder):
        self.now_s = 0.0
        self.from_s = 0.0
        self.until_s = 100.0
        self.controller = SimpleNamespace(exit_code=0, can_restart=False)
        self.has_live_controller = False
        variables = {
            "SLURM_JOB_ID": "7",
            "SLURM_JOB_NODELIST": "n1",
            "SLURMD_NODENAME": "n1",
            "SLURM_RESTART_COUNT": "1",
        }
        monkeypatch.setattr(os, "environ", os.environ | variables)
        monkeypatch.chdir(folder)
        monkeypatch.setattr(supervisor, "clock", SimpleNamespace(running_s=lambda: self.now_s))
        monkeypatch.setattr(supervisor, "time", SimpleNamespace(sleep=self._sleep))
        monkeypatch.setattr(supervisor, "Replacements", Mock())
        monkeypatch.setattr(supervisor, "Daemon", lambda *_: pytest.fail("the job runs again"))
        monkeypatch.setattr(supervisor, "get_json", self._answer)
        monkeypatch.setattr(RunDirectory, "latest", self._latest)
        monkeypatch.setattr(RunDirectory, "address", lambda _: "address")
        (folder / "train.py").touch()
        submission = Submission(
            name="demo", named=True, nodes=1, spare_nodes=0, ranks_per_node=1, gpus_per_node=0, flags=(),
            script="train.py", args=(), dry_run=False,
        )  # fmt: skip
        signals = SimpleNamespace(terminated=False, received=())
        self.supervisor = supervisor._Supervisor(submission, BatchOptions(), signals, Mock())
        self.supervisor._attempt.save("token")
        self.latest = self.supervisor._attempt.run

    def watch(self):
        return self.supervisor._watch(self.controller, SimpleNamespace(poll=lambda: None))

    def _sleep(self, _):
        self.now_s += 2
        if self.now_s == self.until_s:
            self.controller.exit_code = 0
            with Ledger(self.latest.ledger) as ledger:
                ledger.append("end", {"exit_code": 0, "by": FINISHED.by})

    def _latest(self):
        if self.from_s <= self.now_s < self.until_s:
            raise OSError(errno.ESTALE, "Stale file handle")
        return self.latest

    def _answer(self, address, path):
        if not self.has_live_controller:
            raise KeepstepError("no answer")
        return STATUS


@pytest.fixture
def outage(monkeypatch, tmp_path):
    return Outage(monkeypatch, tmp_path)


@pytest.mark.parametrize("has_failed_over", [False, True])
def test_healthy_job_outlasts_a_long_outage(outage, tmp_path, has_failed_over):
    outage.from_s = 4
    outage.until_s = 2 * supervisor.STORAGE_TIMEOUT_S
    outage.has_live_controller = True
    if has_failed_over:
        outage.latest = RunDirectory(tmp_path)
    else:
        outage.controller.exit_code = None
    assert outage.watch() == FINISHED


def test_end_is_read_after_an_outage(outage):
    assert outage.watch() == FINISHED


def test_finished_job_does_not_run_again_after_a_requeue(outage):
    assert outage.supervisor.run() == 0


def test_waits_without_a_controller_end(outage):
    outage.until_s = math.inf
    assert outage.watch() is None
    with pytest.raises(KeepstepError, match="whether the job has finished"):
        outage.supervisor.run()


@pytest.mark.parametrize(
    ("status", "srun_code", "cause"),
    [
        ({"draining": {"n1": "any words"}}, None, "preempted"),
        ({"leaving": ["n1"]}, None, "preempted"),
        ({"draining": {"n1": "by a user"}, "leaving": [], "nodes": []}, None, "nodes_missing"),
        ({"nodes": [{"state": "lost"}]}, 1, "nodes_missing"),
        ({"nodes": []}, None, "nodes_missing"),
        ({"checkpoints": {"obstacle": None}}, None, "time_limit"),
    ],
)
def test_stop_request_has_its_cause(outage, monkeypatch, status, srun_code, cause):
    outage.from_s = math.inf
    outage.controller.exit_code = None
    outage.supervisor._join_s = 0.0
    outage.supervisor._signals.received = [signal.SIGUSR1]
    monkeypatch.setattr(supervisor, "get_json", lambda *_: STATUS | status)
    monkeypatch.setattr(supervisor.jobs, "describe", lambda _: SimpleNamespace(preempted=True))
    monkeypatch.setattr(requeue, "request", request := Mock())
    outage.supervisor._watch(outage.controller, SimpleNamespace(poll=lambda: srun_code, returncode=srun_code))
    assert request.call_args.args[1] == f"/api/stop?cause={cause}"


def test_end_is_read_with_its_cause(tmp_path):
    run = RunDirectory(tmp_path)
    with Ledger(run.ledger) as ledger:
        ledger.append("end", {"exit_code": 75, "by": "", "cause": "storage_failed"})
    assert supervisor._job_end(run) == JobEnd(exit_code=75, cause="storage_failed")
