"""Launch lines, worker variables and signals behave as they do under torchrun."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from keepstep.client.job import status_of
from keepstep.ledger.rundir import RunDirectory
from keepstep.tools.local_job import workers_of
from tests.support.job import Job, free_port

pytestmark = [pytest.mark.integration, pytest.mark.timeout(240)]

SCRIPT = str(Path(__file__).parents[1] / "scripts" / "torchrun_style.py")
TWO_AND_A_SPARE = ("--nproc-per-node", "2", "--spares", "1")
PLAIN = """
import json, os, sys
with open(sys.argv[1], "a") as starts:
    starts.write("started\\n")
variables = dict(os.environ)
import torch, torch.distributed as dist
dist.init_process_group("gloo")
total = torch.ones(1)
dist.all_reduce(total)
assert total == int(variables["WORLD_SIZE"])
with open(f"{sys.argv[1]}-{dist.get_rank()}", "w") as file:
    json.dump(variables, file)
dist.destroy_process_group()
"""


class TorchrunJob(Job):
    """The launchers of one job, with a shared console file."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.name = f"parity-{os.getpid()}-{time.monotonic_ns()}"
        super().__init__(folder / "keepstep-runs" / self.name, folder / "console", 120)

    def start(self, *words: str, **variables: str) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-m", "keepstep", "run", "--rdzv-id", self.name, *words]
        env = {**os.environ, "KEEPSTEP_JOB_TOKEN": "a-token-of-these-tests-only", **variables}
        return self.launch(command, env, cwd=self.folder, start_new_session=False)

    def until_training(self, workers: int) -> None:
        self.until(lambda: len(list(self.folder.glob("trains-*"))) >= workers)

    def until_spare(self, readiness: str) -> None:
        self.until(lambda: status_of(RunDirectory(self.run_dir))["spares"][readiness])

    def read(self, name: str) -> Any:
        assert (self.folder / name).exists(), self.output
        return json.loads((self.folder / name).read_text())


@pytest.fixture
def job(tmp_path: Path) -> Iterator[TorchrunJob]:
    job = TorchrunJob(tmp_path)
    yield job
    for process in (*job.launchers, *workers_of(job.run_dir).values()):
        process.kill()
    job.exit_codes()


def test_no_transparent_gives_a_script_torchruns_variables_and_no_spare_runs_it(job: TorchrunJob) -> None:
    (job.folder / "plain.py").write_text(PLAIN)
    flags = ("--role", "trainer", "--max-restarts", "2", "--signals-to-handle", "SIGTERM,SIGUSR1")
    flags += ("--nproc-per-node", "2", "--master-port", str(free_port()))
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--rdzv-id", job.name, *flags]
    subprocess.run([*torchrun, "plain.py", "theirs"], cwd=job.folder, env=os.environ, check=True, timeout=180)
    job.start(*flags, "--spares", "1", "--no-transparent", "plain.py", "ours")
    assert job.exit_codes() == [0], job.output
    assert job.output.count("runs unprotected") == 1
    assert (job.folder / "ours").read_text().count("started") == 2
    for rank in range(2):
        theirs, ours = job.read(f"theirs-{rank}"), job.read(f"ours-{rank}")
        exported = theirs.keys() - os.environ.keys()
        assert "RANK" in exported and not exported - ours.keys()
        differing = {name for name in exported if ours[name] != theirs[name]}
        assert differing <= {"TORCHELASTIC_ERROR_FILE", "TORCHELASTIC_USE_AGENT_STORE"}


def test_identical_c10d_lines_form_one_job(job: TorchrunJob) -> None:
    (job.folder / "plain.py").write_text(PLAIN)
    line = ("--nnodes", "3", "--rdzv-backend", "c10d", "--rdzv-endpoint", f"127.0.0.1:{free_port()!s}")
    for _ in range(3):
        job.start(*line, "plain.py", "out")
    assert job.exit_codes() == [0, 0, 0], job.output
    assert [job.read(f"out-{rank}")["GROUP_RANK"] for rank in range(3)] == ["0", "1", "2"]


def test_unprotected_failure_restarts_only_with_max_restarts_and_the_id_is_reusable(job: TorchrunJob) -> None:
    program = ("--no-python", "sh", "-c", '[ "$RANK$TORCHELASTIC_RESTART_COUNT" != 10 ] || exit 7')
    assert job.start(*TWO_AND_A_SPARE, *program).wait(120) == 7, job.output
    assert job.start(*TWO_AND_A_SPARE, *program, PET_MAX_RESTARTS="1").wait(120) == 0, job.output
    assert Path(f"{job.run_dir}.1", "ledger.sqlite").exists()


@pytest.mark.parametrize(("read", "action"), [("early", "kill"), ("late", "kill"), ("early", "migrate")])
def test_replacement_sees_only_the_lost_ranks_variables(job: TorchrunJob, read: str, action: str) -> None:
    job.start(*TWO_AND_A_SPARE, SCRIPT, ".", read, CUDA_VISIBLE_DEVICES="4,5,6")
    job.until_training(2)
    if read == "late":
        job.until(lambda: "spares stay warm" in job.output)
    job.until_spare("warm")
    job.until(lambda: status_of(RunDirectory(job.run_dir))["state"] == "running")
    if action == "kill":
        workers_of(job.run_dir)[0].kill()
    else:
        migrate = [sys.executable, "-m", "keepstep", "migrate", "--run", str(job.run_dir), "--rank", "0"]
        subprocess.run(migrate, check=True, timeout=120)
    job.until_training(3)
    (job.folder / "finish").touch()
    assert job.exit_codes() == [0], job.output
    assert job.read("saved-0")["seen"] == ["0", "0", "0", "0", "6,5,4"]
    assert job.read("saved-1")["seen"] == ["1", "1", "0", "1", "4,5,6"]


@pytest.mark.parametrize("launch", ["script", "module", "program"])
def test_spare_without_preload_waits_at_its_first_line(job: TorchrunJob, launch: str) -> None:
    fake = Path(__file__).parents[1] / "fake_worker.py"
    logs = job.run_dir / "logs"  # a spare's sandbox shares this directory
    (job.folder / "first.py").write_text(
        "import os, pathlib, runpy\n"
        f"pathlib.Path('{logs}/rank-' + os.environ['KEEPSTEP_WORKER']).write_text(os.environ.copy()['RANK'])\n"
        f"runpy.run_path({str(fake)!r}, run_name='__main__')\n"
    )
    shell = ("--no-python", "sh", "-uc", f': $RANK; {sys.executable} first.py "$@"', "sh")
    words = {"script": ("first.py",), "module": ("-m", "first"), "program": shell}[launch]
    launcher = job.start(*TWO_AND_A_SPARE, *words, "--steps", "100000", KEEPSTEP_PRELOAD="")
    job.until(lambda: "all ranks start at" in job.output)
    job.until_spare("warm")
    job.until(lambda: status_of(RunDirectory(job.run_dir))["state"] == "running")
    assert not (logs / "rank-2").exists()
    workers_of(job.run_dir)[1].kill()
    job.until(lambda: (logs / "rank-2").exists() and (logs / "rank-2").read_text())
    assert (logs / "rank-2").read_text() == "1"
    launcher.terminate()
    assert job.exit_codes() == [143]


def test_sigusr2_reaches_the_ranks_and_a_hot_spare_does_not_delay_the_exit(job: TorchrunJob) -> None:
    launcher = job.start(*TWO_AND_A_SPARE, "--shutdown-timeout", "600", SCRIPT, ".", "signals")
    job.until_training(2)
    job.until_spare("hot")
    launcher.send_signal(signal.SIGUSR2)
    assert job.exit_codes() == [128 + signal.SIGUSR2], job.output
    assert job.read("saved-0") == job.read("saved-1")
    assert job.read("saved-0")["signals"] == [signal.SIGUSR2]


@pytest.mark.parametrize("number", [signal.SIGUSR1, signal.SIGTERM])
def test_signal_to_every_launcher_reaches_each_rank_once(job: TorchrunJob, number: signal.Signals) -> None:
    variables = {"PET_NNODES": "2", "PET_MASTER_ADDR": "127.0.0.1", "PET_MASTER_PORT": str(free_port())}
    for node in range(2):
        job.start(SCRIPT, ".", "signals", SLURM_NODEID=str(node), **variables)
    job.until_training(2)
    for launcher in reversed(job.launchers):
        launcher.send_signal(number)
    assert job.exit_codes()[0] == 128 + number, job.output
    assert job.read("saved-0") == job.read("saved-1")
    assert job.read("saved-0")["signals"] == [number]


def test_child_of_a_shell_wrapper_gets_the_signal_and_its_grace_period(job: TorchrunJob) -> None:
    (job.folder / "child.sh").write_text(
        "trap 'sleep 1; echo 1 > saved; exit' ALRM\ntouch trains-0\nwhile :; do sleep 0.1; done\n"
    )
    launcher = job.start("--signals-to-handle", "SIGALRM", "--no-python", "sh", "-c", "sh child.sh; true")
    job.until_training(1)
    launcher.send_signal(signal.SIGALRM)
    assert job.exit_codes() == [128 + signal.SIGALRM], job.output
    assert job.read("saved") == 1


SURVIVORS = """
import pathlib, signal, time, torch, torch.distributed as dist, keepstep
run = keepstep.init()
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
pair = dist.new_group([0, 3])
run.protect(model=model, optimizer=optimizer)
if run.rank != 3:  # rank 3 dies of the signal
    signal.signal(signal.SIGTERM, lambda *_: None)
try:
    for step in run.steps(until=10):
        with step:
            if step.number == 5:
                pathlib.Path(f"trains-{run.rank}").touch()
                if run.rank == 0:
                    dist.barrier(pair)
                while run.rank >= 2 and not step.loop.session.released:
                    time.sleep(0.01)
            model(torch.ones(4)).sum().backward()
            pathlib.Path(f"computed-{run.rank}").write_text(str(step.number))
            optimizer.step()
finally:
    pathlib.Path(f"saved-{run.rank}").write_text(str(step.number))
"""


def test_ranks_of_a_stopping_job_unwind_when_a_peer_has_exited(job: TorchrunJob) -> None:
    """Rank 0 is in a collective, rank 1 at the commit barrier, and rank 2 in its own code."""
    (job.folder / "survivors.py").write_text(SURVIVORS)
    launcher = job.start("--nproc-per-node", "4", "--shutdown-timeout", "600", "survivors.py")
    job.until_training(4)
    launcher.terminate()
    assert job.exit_codes() == [143], job.output
    assert [job.read(f"saved-{rank}") for rank in range(3)] == [5, 5, 5]
    assert job.read("computed-2") == 5, "a rank that is not blocked on a peer must not be interrupted"


def test_id_is_reusable_after_its_launcher_was_killed_but_not_while_it_runs(job: TorchrunJob) -> None:
    first = job.start("--no-python", "sh", "-c", "touch trains-0; exec sleep 100")
    job.until_training(1)
    assert job.start("--no-python", "true").wait(120) == 2, job.output
    for process in (first, *workers_of(job.run_dir).values()):
        process.kill()
    first.wait(120)
    assert job.start("--no-python", "true").wait(120) == 0, job.output
    assert Path(f"{job.run_dir}.1", "ledger.sqlite").exists()
