"""The jobs whose checkpoints a release stores. Run as a script, it records them: see README.md."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

TIMEOUT_S = 400
ENVIRONMENT = {
    "KEEPSTEP_CHECKPOINT_SECRET": "not a secret: it signs only test data",
    # Kernels that round alike on x86 processors, except for MKL's square root. See `record_resumed`.
    "ATEN_CPU_CAPABILITY": "default",
    "MKL_CBWR": "COMPATIBLE",
    "OMP_NUM_THREADS": "1",
    "GLOO_SOCKET_IFNAME": "lo",
}


@dataclass(frozen=True, slots=True)
class StoredJob:
    """A script that logs a line for each step and rank, and how to make it leave a checkpoint.

    Attributes:
        archive: The file that holds the checkpoint.
        outputs: The script's files that are stored with the checkpoint, as the job has left them.
    """

    command: tuple[str, ...]
    saving_options: tuple[str, ...]
    saving_faults: tuple[str, ...] = ()
    saving_exit_code: int = 0
    archive: str = "checkpoints.tar.gz"
    outputs: tuple[str, ...] = ()


_PERIODIC = ("--spares", "1", "--checkpoint-every", "70steps")
JOBS = {
    "model-aware": StoredJob(("model_aware.py",), _PERIODIC),
    # At step 70, each loader worker has a saved position and a log of later requests.
    "transparent-ddp": StoredJob(("unmodified.py", "ddp"), _PERIODIC, ("rank=1,step=20,at=gate",)),
    # The survivor saves the lost rank's mirror.
    "transparent-fsdp": StoredJob(
        ("unmodified.py", "fsdp"),
        ("--spares", "0", "--max-restarts", "0", "--spare-timeout", "0.1"),
        ("rank=1,step=70,at=gate",),
        137,
    ),
    # The checkpoint has copies of shuffle buffers, and an undo log of the 20 steps that follow it.
    "streaming": StoredJob(
        ("streaming.py",), _PERIODIC, archive="streaming.tar.xz", outputs=("steps?.txt", "saves")
    ),
}


def run(folder: Path, job: StoredJob, options: Sequence[str], faults: Sequence[str]) -> tuple[int, str]:
    """Run `job` in `folder` with its checkpoint directory. Return the exit code and the console output."""
    name = f"example-{os.getpid()}"  # jobs that run on one machine at the same time need different names
    line = f"-m keepstep run --job {name} --nproc-per-node 2 --log-dir run --checkpoint-dir checkpoints"
    # A prefork server has chosen its kernels already.
    environment = {name: value for name, value in os.environ.items() if name != "TEST_PREFORK_SOCKET"}
    with subprocess.Popen(
        [sys.executable, *line.split(), "--drill-interval", "0", *options, *job.command],
        cwd=folder,
        env=environment | ENVIRONMENT | {"KEEPSTEP_FAULTS": json.dumps(faults)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as launcher:
        try:
            console, _ = launcher.communicate(timeout=TIMEOUT_S)
        finally:
            launcher.terminate()
    return launcher.returncode, console


def _record(name: str, job: StoredJob) -> None:
    """Leave the baseline's logs, a checkpoint, the script's files and the run directory in the folder `name`."""
    folder = Path(name)
    folder.mkdir()
    script = Path(shutil.copy(job.command[0], folder))
    torchrun = "-m torch.distributed.run --nproc-per-node 2 --local-addr 127.0.0.1 --rdzv-backend c10d"
    command = [sys.executable, *torchrun.split(), "--rdzv-endpoint", "127.0.0.1:0", *job.command]
    subprocess.run(command, cwd=folder, env=os.environ | ENVIRONMENT, check=True, timeout=TIMEOUT_S)
    for rank in (0, 1):
        (folder / f"steps{rank}.txt").rename(folder / f"baseline{rank}.txt")
    shutil.rmtree(folder / "saves", ignore_errors=True)
    code, console = run(folder, job, job.saving_options, job.saving_faults)
    print(console)
    assert code == job.saving_exit_code, code
    script.unlink()


def logged_steps(folder: Path) -> list[list[str]]:
    """Return the lines that each rank has logged."""
    logs = [(folder / f"steps{rank}.txt").read_text().splitlines() for rank in (0, 1)]
    if folder.name == "model-aware":  # a survivor also logs the step that a kill interrupts
        return [list({line.split()[0]: line for line in lines}.values()) for lines in logs]
    return logs


def record_resumed(path: Path) -> None:
    """Resume each unpacked checkpoint without faults, and store the logs.

    That is the reference on a processor that rounds unlike the one that recorded the baselines.
    """
    logs = {}
    for name, job in JOBS.items():
        if not Path(name).exists():  # it is not unpacked
            continue
        shutil.copy(job.command[0], name)
        shutil.rmtree(Path(name, "run"), ignore_errors=True)
        code, console = run(Path(name), job, ("--spares", "0"), ())
        assert code == 0, console
        logs[name] = logged_steps(Path(name))
    path.write_text(json.dumps(logs, indent=1) + "\n")


if __name__ == "__main__":
    if sys.argv[1:2] == ["--resumed"]:
        record_resumed(Path(sys.argv[2]))
    else:
        for name in sys.argv[1:] or JOBS:
            _record(name, JOBS[name])
