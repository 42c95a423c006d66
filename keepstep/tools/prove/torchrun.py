"""Run an unmodified script without Keepstep, to show that protection does not change its results."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import psutil

from keepstep.core.worker.standstill import LONG_QUIET_S
from keepstep.platforms.gpu_sharing import torchrun_arguments
from keepstep.system import private_files
from keepstep.tools.local_job import END_GRACE_S, POLL_S, JobFailed, processes_with, starting
from keepstep.tools.prove.record import RunRecord

# An agent gives its workers the same defaults, and both can change a result.
WORKER_DEFAULTS = {"OMP_NUM_THREADS": "1", "PYTHONHASHSEED": "0"}
# Marks the processes of one run. Those of a fork server, or whose parent has exited, are not torchrun's descendants.
FOLDER_VARIABLE = "KEEPSTEP_BASELINE_DIR"


def record_under_torchrun(
    command: Sequence[str],
    folder: Path,
    *,
    ranks: int,
    limit_s: float,
    is_enough: Callable[[RunRecord], bool],
    shared_gpus: int = 0,
) -> RunRecord:
    """Return the digests of each call of `optimizer.step()`.

    Args:
        command: The words after `python`.
        is_enough: Is polled with the digests so far. The job is killed once it returns True.
        shared_gpus: The number of GPUs that the ranks share, or 0 if they do not.

    Raises:
        JobFailed: The script has failed, or has not ended within `limit_s`.
    """
    record = RunRecord(folder)
    console_path = folder.with_name(f"{folder.name}.console.txt")
    worker = ["-m", "keepstep.transparent.startup.baseline_main", str(folder), json.dumps(command)]
    if shared_gpus:
        worker = torchrun_arguments(shared_gpus, [sys.executable, "-u", *worker])
    torchrun = [
        *(sys.executable, "-m", "torch.distributed.run", f"--nproc-per-node={ranks}"),
        *("--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"),
        *worker,
    ]
    with open(console_path, "wb", opener=private_files.opener) as console, starting() as unfinished:
        process = subprocess.Popen(
            torchrun,
            stdin=subprocess.DEVNULL,
            stdout=console,
            stderr=subprocess.STDOUT,
            env=WORKER_DEFAULTS | os.environ | {FOLDER_VARIABLE: str(folder)},
            start_new_session=True,
        )
        unfinished.callback(_kill, process, folder)
    try:
        deadline_s = time.monotonic() + limit_s
        while time.monotonic() < deadline_s:
            code = process.poll()  # read first: a job that has exited writes nothing more
            record.poll()
            if is_enough(record) or code == 0:
                return record
            if code is not None:
                raise JobFailed(f"under torchrun, the script exits with code {code}")
            time.sleep(POLL_S)
        raise JobFailed(f"under torchrun, the script did not finish within {limit_s:.0f} s")
    finally:
        try:
            if record.uses_gpu and process.poll() is None:
                _stop_launches(folder)
        finally:
            _kill(process, folder)


def _stop_launches(folder: Path) -> None:
    """Stop the job's processes, and let their queued collectives finish or come to a standstill.

    A kill during an NVLink transfer can fault the GPUs. Under torchrun, no rank samples its collectives.
    """
    for process in processes_with(**{FOLDER_VARIABLE: str(folder)}):
        with contextlib.suppress(psutil.Error):
            process.suspend()
    time.sleep(LONG_QUIET_S)


def _kill(torchrun: subprocess.Popen[bytes], folder: Path) -> None:
    """End the job with SIGKILL, so that the script's signal handlers save nothing for the next run."""
    torchrun.kill()  # first, because it would send SIGTERM to the other ranks when one dies
    torchrun.wait(END_GRACE_S)
    for process in processes_with(**{FOLDER_VARIABLE: str(folder)}):
        with contextlib.suppress(psutil.Error):
            process.kill()
