"""Jobs of an ordinary user whose /tmp and /dev/shm are cleaned up or full. Each launcher has its own pair."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from tests.support.job import KEEPSTEP, Job, free_port
from tests.support.lanes import ROOT
from tests.support.users import as_user, give_to_user
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root"),
    pytest.mark.timeout(900),
]

SCRIPT = str(Path(__file__).with_name("scripts") / "until_told.py")
EVERYTHING, ONLY_FILES, BY_AGE = "", "! -type d", "-mmin +0.05"
MODEL_AWARE = """
import os, pathlib, time, torch, keepstep
run = keepstep.init()
rank = torch.distributed.get_rank()
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(16, 16))
optimizer = torch.optim.AdamW(model.parameters())
torch.manual_seed(rank + 1)
table = torch.rand(1 << 20)
run.protect(model=model, optimizer=optimizer, per_rank={"table": table})
for step in run.steps(range(400)):
    with step:
        optimizer.zero_grad()
        table[:16] += torch.randn(16)
        model(table[:16]).square().mean().backward()
        optimizer.step()
    time.sleep(0 if os.path.exists("hurry") else 0.5)
pathlib.Path(f"result-{rank}").write_text(repr(model.module.weight.tolist()))
"""


class IsolatedJob(Job):
    def __init__(self, folder: Path) -> None:
        super().__init__(folder / "run", folder / "console", 240)
        self.folder = folder
        self.processes: list[psutil.Process] = []  # workers that may outlive their agent
        self.environment = {
            "PATH": os.environ["PATH"],
            "PYTHONPATH": str(ROOT),  # the environment may have installed another checkout
            "HOME": str(folder),
            "USER": "user",
            "OMP_NUM_THREADS": "1",
            "KEEPSTEP_VERBOSE": "1",
        }

    def start(self, *words: str, prepare: str = "true", run_dir: str = "run") -> None:
        mounts = "mount -t tmpfs -o size=64m none /tmp && mount -t tmpfs none /dev/shm"
        isolated = ["unshare", "-m", "sh", "-c", f'{mounts} && ({prepare}) && exec "$@"', "sh"]
        give_to_user(self.folder)
        command = as_user([*KEEPSTEP, "run", "--log-dir", run_dir, *words])
        self.launch([*isolated, *command], self.environment, cwd=self.folder)

    def restart_agent(self, index: int, *, beside: int) -> None:
        """Kill a node's launcher, and start it again in the mount namespace of its worker `beside`."""
        launcher = self.launchers.pop(index)
        self.processes += psutil.Process(launcher.pid).children(recursive=True)
        launcher.kill()
        launcher.wait()
        command = launcher.args[launcher.args.index(sys.executable) :]
        self.launch(["nsenter", "-t", str(beside), "-m", "-w", *command], self.environment)
        self.until(lambda: "adopted workers" in self.output, "the adoption")
        self.await_steps()
        self.until(lambda: self.status()["protection"]["on"], "protection", poll_s=0.5)

    def clean_up(self, selection: str) -> None:
        for launcher in self.launchers:
            for place in ("/tmp", "/dev/shm"):
                private = f"/proc/{launcher.pid}/root{place}"
                assert os.stat(private).st_dev != os.stat(place).st_dev
                subprocess.run(
                    ["find", private, "-mindepth", "1", *selection.split(), "-delete"], check=False
                )

    def pids(self, state: str, rank: int | None = None) -> set[int]:
        workers = self.status()["workers"]
        return {
            worker["pid"] for worker in workers if worker["state"] == state and rank in (None, worker["rank"])
        }

    def await_steps(self) -> None:
        self.until(lambda: "all ranks start at" in self.output, "the start")
        step = self.status()["step"] or 0
        self.until(lambda: (self.status()["step"] or 0) > step + 4, "further steps", poll_s=0.5)

    def kill_after_cleanup(self, rank: int, selection: str) -> None:
        self.await_steps()
        self.until(lambda: self.pids("warm") | self.pids("hot"), "a spare", poll_s=0.5)
        resolved = self.output.count(" resolved")
        (pid,) = self.pids("playing", rank)
        self.clean_up(selection)
        os.kill(pid, signal.SIGKILL)
        self.until(lambda: self.output.count(" resolved") > resolved, "the recovery")

    def assert_equals_torchrun(self, *script: str, incidents: int) -> None:
        (self.folder / "hurry").touch()
        assert not any(self.exit_codes()), self.output
        assert f", {incidents} incident{'s' * (incidents > 1)}, 0 steps lost" in self.output, self.output
        results = [self.folder / f"result-{rank}" for rank in range(2)]
        found = [path.read_text() for path in results]
        torchrun = (
            f"-m torch.distributed.run --master-addr 127.0.0.1 --master-port {free_port()} --nproc-per-node 2"
        )
        subprocess.run([sys.executable, *torchrun.split(), *script], cwd=self.folder, check=True)
        assert found == [path.read_text() for path in results]


@pytest.fixture
def job() -> Iterator[IsolatedJob]:
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
        job = IsolatedJob(Path(folder))
        yield job
        for launcher in job.launchers:
            if launcher.poll() is None:
                job.processes += psutil.Process(launcher.pid).children(recursive=True)
            launcher.kill()
            launcher.wait()
        for process in job.processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        for log in (job.console, *sorted(job.folder.glob("*/logs/*.stderr"))):
            print(log, log.read_text())


@pytest.mark.parametrize(("layout", "sandbox"), [("ddp", "auto"), ("fsdp", "redirect")])
def test_failure_right_after_a_cleanup_costs_no_step(job: IsolatedJob, layout: str, sandbox: str) -> None:
    job.environment["KEEPSTEP_SANDBOX"] = sandbox
    job.start("--nproc-per-node", "2", "--spares", "1", SCRIPT, layout)
    job.kill_after_cleanup(1, EVERYTHING)
    job.kill_after_cleanup(0, BY_AGE)
    job.assert_equals_torchrun(SCRIPT, layout, incidents=2)


def test_model_aware_job_keeps_its_large_records(job: IsolatedJob) -> None:
    (job.folder / "train.py").write_text(MODEL_AWARE)
    job.start("--nproc-per-node", "2", "--spares", "1", "train.py")
    job.kill_after_cleanup(1, EVERYTHING)
    job.kill_after_cleanup(0, ONLY_FILES)
    job.assert_equals_torchrun("train.py", incidents=2)


def test_cleanups_during_a_drill_and_a_warm_up_on_a_spare_node_cost_no_step(job: IsolatedJob) -> None:
    job.environment["KEEPSTEP_JOB_TOKEN"] = "t" * 32
    flags = f"--nnodes 2 --nproc-per-node 1 --spares 1 --rdzv-endpoint 127.0.0.1:{free_port()}".split()
    for run_dir, node in (("run", "--node-rank=0"), ("second", "--node-rank=1"), ("spare", "--spare-node")):
        job.start(*flags, node, SCRIPT, "fsdp", run_dir=run_dir)
    job.until(
        lambda: any("sandbox:" in log.read_text() for log in job.folder.glob("*/logs/drill.log")), "a drill"
    )
    job.clean_up(EVERYTHING)
    job.until(lambda: "recoveries are verified" in job.output, "a later drill")
    assert "protection off" not in job.output
    (spare,) = job.pids("warm")
    (rank,) = job.pids("playing", 1)
    job.restart_agent(1, beside=rank)
    os.kill(rank, signal.SIGKILL)
    job.until(lambda: ".ring" in Path(f"/proc/{spare}/maps").read_text(), "the warm-up", poll_s=0.01)
    job.clean_up(EVERYTHING)
    job.until(lambda: " resolved" in job.output, "the recovery")
    assert "cannot restore" not in job.output
    job.assert_equals_torchrun(SCRIPT, "fsdp", incidents=1)


def test_continual_cleanups_from_the_start_do_not_harm_a_job(job: IsolatedJob) -> None:
    def has_trained() -> bool:
        job.clean_up(EVERYTHING)
        return (job.status()["step"] or 0) > 40

    job.start("--nproc-per-node", "2", "--spares", "2", SCRIPT, "ddp")
    job.until(lambda: "dashboard" in job.output, "the controller")
    job.until(has_trained, "training", poll_s=0.3)
    job.kill_after_cleanup(1, EVERYTHING)
    job.assert_equals_torchrun(SCRIPT, "ddp", incidents=1)


def test_job_with_a_full_tmp_starts_and_recovers(job: IsolatedJob) -> None:
    job.start("--nproc-per-node", "2", "--spares", "1", SCRIPT, "ddp", prepare="! cat /dev/zero >/tmp/other")
    job.kill_after_cleanup(1, "-false")
    job.assert_equals_torchrun(SCRIPT, "ddp", incidents=1)


def test_agent_without_any_room_ends_its_launcher_and_names_the_paths(job: IsolatedJob) -> None:
    read_only = (
        "mount -o remount,ro /tmp && mount -o remount,ro /dev/shm"
        f" && mount --bind {job.folder} {job.folder} && mount --rbind /var/tmp /var/tmp"
        " && mount -o remount,bind,ro /var/tmp"
    )
    job.start("--nproc-per-node", "2", SCRIPT, "ddp", prepare=read_only)
    assert job.exit_codes() == [2]
    assert "cannot create a directory in /tmp (Read-only file system), /var/tmp" in job.output


NAMED_BATCHES = """
import multiprocessing, os, sys, time, torch

def share_by_name(worker=None):
    torch.multiprocessing.set_sharing_strategy("file_system")

if __name__ == "__main__":
    share_by_name()
    multiprocessing.set_start_method(sys.argv[1])
    early_lock = multiprocessing.Lock()
    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for batch in torch.utils.data.DataLoader(torch.zeros(999, 4), num_workers=1, worker_init_fn=share_by_name):
        model(batch).sum().backward()
        optimizer.step()
        time.sleep(0 if os.path.exists("hurry") else 0.3)
"""


@pytest.mark.parametrize(
    ("method", "ending"), [("fork", "stop"), ("spawn", "stop"), ("forkserver", "finish")]
)
def test_batches_and_semaphores_of_loader_workers_end_with_their_processes(job, method, ending, request):
    (job.folder / "train.py").write_text(NAMED_BATCHES)
    job.start(
        "--nproc-per-node", "2", "--spares", "1", "--preload", "torch,torch._dynamo", "train.py", method
    )
    job.until(lambda: "recoveries are verified" in job.output, "a drill")
    # The descriptor keeps the job's own /dev/shm after its end.
    memory = os.open(Path("/proc", str(job.process.pid), "root", "dev/shm"), os.O_RDONLY)
    request.addfinalizer(lambda: os.close(memory))

    def creators() -> set[int]:
        """Return the PIDs in the files' names. A name without one gets a PID that cannot exist."""
        names = [name for name in os.listdir(memory) if name.startswith(("torch_", "sem."))]
        return {int(found[1]) if (found := re.search(r"(?:^torch_|\+)(\d+)", name)) else -1 for name in names}

    for kills in (1, 2):  # the second victim has started its loader in the sandbox
        job.await_steps()
        (victim,) = job.pids("playing", 1)
        ended = {
            pid for pid in creators() if not psutil.pid_exists(pid)
        }  # drills, and warm-ups' loader workers
        ended |= {victim, *(child.pid for child in psutil.Process(victim).children(recursive=True))}
        os.kill(victim, signal.SIGKILL)
        job.until(lambda kills=kills: job.output.count(" resolved") >= kills, "the recovery")
        wait_until(lambda ended=ended: not ended & creators(), 30, "their removal", details=creators)
    job.await_steps()
    assert creators() and (method == "fork" or job.pids("playing") <= creators())

    if ending == "stop":
        job.process.terminate()
    else:
        (job.folder / "hurry").touch()
    assert job.exit_codes() == [128 + signal.SIGTERM if ending == "stop" else 0], job.output
    assert os.listdir(memory) == []
