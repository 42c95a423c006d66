"""A short `keepstep demo`, and cleanup when a command that starts jobs is terminated."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest

BENCHMARKS = Path(__file__).resolve().parents[3] / "benchmarks"
FEW_STEPS = "20"
PNG = b"\x89PNG\r\n\x1a\n"
LIMIT_S = 400
# Markers that identify a job's processes: a variable that torchrun and Keepstep set for workers, and the
# module of the --preload fork server, which runs in its own session.
WORKER, FORK_SERVER = "LOCAL_RANK", "keepstep.worker.forkserver"


@pytest.mark.integration
@pytest.mark.timeout(LIMIT_S + 30)
def test_demo_kills_a_rank_and_loses_no_steps(tmp_path: Path) -> None:
    """The wheel lane runs the default, which is transparent mode."""
    result = tmp_path / "result.json"
    demo = [sys.executable, "-m", "keepstep", "demo", "--steps", FEW_STEPS, "--mode", "model-aware"]
    done = subprocess.run(
        [*demo, "--json", str(result), "--out", str(tmp_path / "demos")],
        env={**os.environ, "KEEPSTEP_VERBOSE": "0", "CUDA_VISIBLE_DEVICES": ""},
        capture_output=True,
        text=True,
        timeout=LIMIT_S,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    found = json.loads(result.read_text())
    assert list(found) == [
        *("identical", "steps", "committed_steps_lost", "recomputed_steps"),
        *("kill_to_next_new_step_s", "phases_s", "shared_gpu"),
    ]
    assert found["shared_gpu"] is None and "The ranks train on the CPU." in done.stdout
    assert found["identical"] is True and found["steps"] == int(FEW_STEPS)
    assert found["committed_steps_lost"] == 0 and found["recomputed_steps"] <= 1
    assert 0 < found["kill_to_next_new_step_s"] < 60
    assert list(found["phases_s"]) == ["detect", "decide", "connect", "vote", "transfer", "resume"]
    (folder,) = (tmp_path / "demos").iterdir()
    chart = folder / "loss.png"
    assert chart.read_bytes().startswith(PNG) and chart.stat().st_size > 10_000
    for part in ("SIGKILL sent to rank", "recovery phases", "Identical", f"chart: {chart}"):
        assert part in done.stdout.replace("\n", ""), done.stdout
    assert "recomputed, exact\n" in done.stdout and "see `keepstep cost`" in done.stdout, done.stdout
    assert "checksum" not in done.stdout and "generation" not in done.stdout, done.stdout


@pytest.mark.integration
@pytest.mark.timeout(180)
@pytest.mark.parametrize(
    ("command", "until"),
    [
        pytest.param([BENCHMARKS / "recovery.py", "--quick"], FORK_SERVER, id="fork server"),
        pytest.param([BENCHMARKS / "overhead.py", "--quick"], WORKER, id="overhead"),
        pytest.param(["-m", "keepstep", "demo", "--steps", FEW_STEPS], WORKER, id="demo, forked"),
    ],
)
def test_terminated_command_leaves_no_job_processes(
    command: list[str | Path], until: str, tmp_path: Path
) -> None:
    """Send SIGTERM as soon as the first job process exists."""
    with subprocess.Popen(
        [sys.executable, *command],
        cwd=tmp_path,
        env={
            **os.environ,
            "TMPDIR": str(tmp_path),
            "KEEPSTEP_PRELOAD": "",
            "TEST_PREFORK_SOCKET": "",
        },  # keep the real process tree
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
    ) as stopped:
        descendants: set[psutil.Process] = set()
        deadline_s = time.monotonic() + 60
        try:
            while not any(has_marker(until, process) for process in descendants):
                assert time.monotonic() < deadline_s, "no process of the first job"
                time.sleep(0.1)
                descendants.update(psutil.Process(stopped.pid).children(recursive=True))
            descendants.update(psutil.Process(stopped.pid).children(recursive=True))
        finally:
            stopped.send_signal(signal.SIGTERM)
        _, output = stopped.communicate(timeout=60)
    assert stopped.returncode == 128 + signal.SIGTERM, output.decode()
    assert b"Traceback" not in output, output.decode()
    _, alive = psutil.wait_procs(descendants, timeout=10)
    assert not alive, f"still there: {[process.cmdline() for process in alive]}"


def has_marker(mark: str, process: psutil.Process) -> bool:
    try:
        return mark in process.environ() or mark in process.cmdline()
    except psutil.Error:
        return False
