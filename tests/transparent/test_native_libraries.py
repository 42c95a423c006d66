"""A job moves between nodes that can load Keepstep's native libraries and nodes that cannot."""

import os
import shutil
import signal
import sys

import pytest

from keepstep.client.job import status_of
from keepstep.ledger.rundir import RunDirectory
from keepstep.native.libraries import HOOKS, LIBRARIES, PACKAGE
from keepstep.tools.local_job import workers_of
from tests.support.job import Job
from tests.support.native_code import NEED
from tests.support.needs import needs
from tests.transparent.harness import (
    JobDescription,
    Kill,
    Stop,
    assert_continues,
    run_baseline,
    run_protected,
)
from tests.transparent.test_checkpoints import resolutions

pytestmark = [
    pytest.mark.timeout(900),
    needs(NEED, all(library.path.exists() for library in LIBRARIES), "needs a C compiler"),
]

SCRIPT = """
import ctypes, os, time
ctypes.CDLL(None).mkdir(f"started-{{os.getpid()}}".encode(), 0o700)
import torch, torch.distributed as dist
{start}
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
state = {{"stops": False}}
def train(number):
    model(torch.ones(2, 4)).square().mean().backward()
    stops = torch.tensor(int(os.access("stop", os.F_OK)))
    dist.all_reduce(stops)
    state["stops"] = bool(stops) and number > 10
    optimizer.step()
    optimizer.zero_grad()
    if number == 10:
        open("trained", "w").close()
    time.sleep(0.05)
{loop}
"""
MODES = {
    "transparent": {
        "start": "dist.init_process_group('gloo')",
        "loop": "number = 0\nwhile not state['stops']:\n    train(number)\n    number += 1",
    },
    "model-aware": {
        "start": "import keepstep; run = keepstep.init(symmetric=True)",
        "loop": (
            "run.protect(model=model, optimizer=optimizer, state=state)\nfor step in run.steps(until=10**6):\n"
            "    if state['stops']: break\n    with step: train(step.number)\nrun.finish(lambda: None)"
        ),
    },
}


def test_checkpoints_resume_with_and_without_the_libraries(tmp_path):
    installed = tmp_path / "installed"
    shutil.copytree(PACKAGE, installed / "keepstep")
    paths = os.pathsep.join([str(installed), str(PACKAGE.parent), os.environ["PYTHONPATH"]])
    job = JobDescription(
        "epochs.py",
        ["--epochs", "3"],
        preload=None,
        options=("--checkpoint-every", "1steps"),
        environment={"PYTHONPATH": paths, "KEEPSTEP_EXTENSION": "auto"},
        checkpoints=tmp_path / "checkpoints",
    )

    def require_glibc(prefix):
        for library in LIBRARIES:
            copy = installed / library.path.relative_to(PACKAGE.parent)
            copy.write_bytes(library.path.read_bytes().replace(b"GLIBC_2", prefix))

    baseline = run_baseline(tmp_path / "baseline", job)
    first = run_protected(tmp_path / "first", job, [Stop(6, saved=True)])
    require_glibc(b"GLIBC_9")
    second = run_protected(tmp_path / "second", job, [Kill(11), Stop(14, saved=True)], after=first)
    require_glibc(b"GLIBC_2")
    third = run_protected(tmp_path / "third", job, [Kill(19)], after=first)

    assert_continues(baseline, first, second, third)
    assert resolutions(second) == resolutions(third) == [("rebuilt", 0)]
    assert [len(status_of(RunDirectory(run.run_dir))["notices"]) for run in (first, second, third)] == [
        0,
        2,
        0,
    ]
    console = " ".join(second.console.split())
    assert [console.count(library.loss) for library in LIBRARIES] == [1, 1], second.console
    assert "has changed" not in second.console + third.console


@pytest.mark.parametrize("mode", ["transparent", "model-aware"])
def test_spare_without_the_hooks_runs_nothing_until_it_replaces_a_rank(tmp_path, mode):
    installed = tmp_path / "installed"
    shutil.copytree(PACKAGE, installed / "keepstep", ignore=shutil.ignore_patterns(HOOKS.file_name))
    (tmp_path / "train.py").write_text(SCRIPT.format(**MODES[mode]))
    job = Job(tmp_path / "run", tmp_path / "console.txt", 200)
    flags = ["--nproc-per-node", "2", "--spares", "1", "--log-dir", str(job.run_dir)]
    environment = {**os.environ, "PYTHONPATH": str(installed), "KEEPSTEP_SANDBOX": "auto"}
    job.launch([sys.executable, "-m", "keepstep", "run", *flags, "train.py"], environment, cwd=tmp_path)
    try:
        job.until(lambda: (tmp_path / "trained").exists(), "some steps")
        job.until(lambda: sum(job.status()["spares"][kind] for kind in ("warm", "hot")), "an idle spare")
        status = job.status()
        assert len(list(tmp_path.glob("started-*"))) == 2
        assert any(HOOKS.loss in notice for notice in status["notices"])
        if mode == "transparent":
            job.until(
                lambda: "lacks the sandbox's hooks" in job.status()["verification"]["reason"], "the reason"
            )
        os.kill(workers_of(job.run_dir)[0].pid, signal.SIGKILL)
        job.until(lambda: job.ledger("incident_closed"), "the recovery")
        (tmp_path / "stop").touch()
        assert job.exit_codes() == [0], job.output
    finally:
        job.process.terminate()
        job.process.wait()
    assert job.ledger("incident_closed")[0]["steps_lost"] == 0
