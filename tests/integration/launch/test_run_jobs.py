"""`keepstep run` with real processes: how jobs exit, and that they leave nothing behind.

The workers are fakes that speak the wire protocol without torch.
"""

from __future__ import annotations

import http.client
import importlib.util
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import psutil
import pytest

from keepstep.cli.main import run
from keepstep.ledger.rundir import RunDirectory
from keepstep.ledger.store import LedgerReader
from keepstep.system import private_files
from tests.integration.launched import (
    FAKE,
    LONG,
    ROOT,
    TWO_AND_A_SPARE,
    FakeWorkerJob,
    assert_cleaned_up,
)
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.integration, pytest.mark.timeout(180)]

# Like `python -m keepstep`, but logs the ledger head every 50 ms instead of every hour.
FREQUENT_HEADS = (
    "from keepstep.ledger.signing import HeadRecorder; HeadRecorder.run.__defaults__ = (0.05,); "
    "from keepstep.__main__ import main; main()"
)
LOGGED_HEAD = re.compile(r"history checksum after event [1-9]\d*: ([0-9a-f]{64})")


# ---- normal exit ----------------------------------------------------------------------------------


def signing(folder: Path) -> tuple[str, ...]:
    """Write a key pair and return the options that sign the ledger (none without `cryptography`)."""
    if importlib.util.find_spec("cryptography") is None:
        return ()
    from cryptography.hazmat.primitives import serialization as form
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    key, private = Ed25519PrivateKey.generate(), folder / "private.pem"
    private_files.replace(
        private, key.private_bytes(form.Encoding.PEM, form.PrivateFormat.PKCS8, form.NoEncryption()).decode()
    )
    (folder / "public.pem").write_bytes(
        key.public_key().public_bytes(form.Encoding.PEM, form.PublicFormat.SubjectPublicKeyInfo)
    )
    return ("--ledger-key", str(private))


def test_finished_job_leaves_only_its_run_directory_with_a_signed_ledger(
    launch: Callable[..., FakeWorkerJob], tmp_path: Path
) -> None:
    job = launch(*TWO_AND_A_SPARE, *signing(tmp_path), *LONG, "--until-file", str(tmp_path / "finish"))
    sockets: set[str] = set()
    job.until(lambda: bool(job.members()))
    sockets.update(process.environ()["KEEPSTEP_SOCKET"] for process in job.members() if process.is_running())
    address = job.address()
    assert RunDirectory(job.run_dir).token_file.stat().st_mode & 0o777 == 0o600
    assert RunDirectory(job.run_dir).address_file.stat().st_mode & 0o777 == 0o600
    job.until(job.training)
    (tmp_path / "finish").touch()
    assert job.end() == 0
    assert_cleaned_up(job)
    assert not any(Path(path).exists() or Path(path).parent.exists() for path in sockets)
    with pytest.raises(ConnectionRefusedError):
        http.client.HTTPConnection(address.url.removeprefix("http://"), timeout=5).connect()
    with LedgerReader(job.run_dir / "ledger.sqlite") as reader:
        assert reader.verify().flaw is None
        kinds, newest = [entry.kind for entry in reader.entries()], reader.entries()[-1]
    if (tmp_path / "public.pem").exists():
        assert kinds.pop() == "note"
        assert (
            run(["guarantee", "verify", str(job.run_dir), "--public-key", str(tmp_path / "public.pem")]) == 0
        )
    assert kinds[-1] == "end"
    assert "finished after" in job.output and "Traceback" not in job.output
    own_lines = "\n".join(line for line in job.output.splitlines() if line.startswith("keepstep: "))
    assert own_lines.count(" finished") == 1 and not re.search("census|generation|ledger head", own_lines)
    assert f"history checksum {newest.hash[:16]}" in job.output


@pytest.mark.parametrize("launch_as", ["module", "program"])
def test_modules_and_programs_launch_as_under_torchrun(
    launch: Callable[..., FakeWorkerJob], tmp_path: Path, launch_as: str
) -> None:
    shutil.copy(FAKE, tmp_path / "my_worker.py")
    program = tmp_path / "program.sh"
    program.write_text(f'#!/bin/sh\nexec {sys.executable} {FAKE} "$@"\n')
    program.chmod(0o755)
    what = ("-m", "my_worker") if launch_as == "module" else ("--no-python", str(program))
    job = launch(
        "--standalone", "--nnodes=1", "--nproc_per_node=2", "--rdzv-conf=timeout=5", *what, "--steps", "5"
    )
    assert job.end() == 0
    assert "--rdzv-conf has no effect" in job.output
    assert_cleaned_up(job)


# ---- signals --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143), (signal.SIGHUP, 129)]
)
def test_signal_shuts_the_job_down_gracefully(
    launch: Callable[..., FakeWorkerJob], number: int, code: int
) -> None:
    job = launch(*TWO_AND_A_SPARE, *LONG, "--child")
    job.until(job.training)
    assert len(job.members()) >= 6  # three workers, each with a child of its own
    job.process.send_signal(number)
    assert job.end() == code
    assert_cleaned_up(job)
    assert "stopping the job gracefully" in job.output and "\nTraceback" not in job.output
    assert ("] KeyboardInterrupt" in job.output) == (job.process.returncode == 130)


def test_second_ctrl_c_kills_workers_that_ignore_the_first(launch: Callable[..., FakeWorkerJob]) -> None:
    job = launch(*TWO_AND_A_SPARE, "--shutdown-timeout", "100", *LONG, "--ignore-signals", "--child")
    job.until(job.training)
    job.process.send_signal(signal.SIGINT)
    job.until(lambda: "stopping the job gracefully" in job.output)
    with pytest.raises(subprocess.TimeoutExpired):
        job.process.wait(1.0)
    job.process.send_signal(signal.SIGINT)
    assert job.end(timeout_s=15) == 130
    assert_cleaned_up(job)


def test_worker_that_ignores_sigterm_is_killed_after_the_shutdown_timeout(
    launch: Callable[..., FakeWorkerJob],
) -> None:
    job = launch("--nproc-per-node", "2", "--shutdown-timeout", "0.5", *LONG, "--ignore-signals")
    job.until(job.training)
    job.process.send_signal(signal.SIGTERM)
    assert job.end(timeout_s=25) == 143
    assert_cleaned_up(job)


def test_signal_during_worker_startup_leaves_nothing_behind(launch: Callable[..., FakeWorkerJob]) -> None:
    job = launch(*TWO_AND_A_SPARE, *LONG)
    job.until(lambda: bool(job.members()))
    job.process.send_signal(signal.SIGINT)
    assert job.end() == 130
    assert_cleaned_up(job)


def test_signal_during_preload_ends_the_job_immediately(
    launch: Callable[..., FakeWorkerJob], tmp_path: Path
) -> None:
    (tmp_path / "slow.py").write_text("import time\ntime.sleep(100)\n")
    job = launch(*TWO_AND_A_SPARE, "--preload", "slow", *LONG)
    launcher = psutil.Process(job.process.pid)
    job.until(lambda: bool(launcher.children()))
    importing = launcher.children()
    job.process.send_signal(signal.SIGINT)
    assert job.end(timeout_s=8) == 130
    assert psutil.wait_procs(importing, timeout=10)[1] == []
    assert_cleaned_up(job)


def test_job_without_spares_fails_after_max_restarts_and_the_spare_timeout(
    launch: Callable[..., FakeWorkerJob],
) -> None:
    job = launch("--nproc-per-node", "2", "--max-restarts", "1", "--spare-timeout", "1", *LONG)
    job.until(job.training)
    job.worker(1).kill()
    job.until(lambda: "incident 1 resolved" in job.output)
    job.worker(2).kill()  # the replacement on the freed slot
    assert job.end() == 75
    assert "waiting for a spare for rank 1: the restart limit is reached" in job.output
    assert "(max restarts 1) (timeout 1 s)" in job.output
    assert "timed out after 1 s waiting for a spare for rank 1" in job.output
    assert_cleaned_up(job)


def test_api_stops_the_job(launch: Callable[..., FakeWorkerJob]) -> None:
    job = launch("--nproc-per-node", "2", *LONG, program=("-c", FREQUENT_HEADS))
    job.until(job.training)
    # The ledger head is logged periodically, so that it can be stored externally.
    job.until(lambda: len(set(LOGGED_HEAD.findall(job.output))) > 1)
    assert job.ask("/api/stop", "POST", '{"hard": true}')[0] == 202
    assert job.end() == 143
    assert_cleaned_up(job)
    heads = [word for head in LOGGED_HEAD.findall(job.output) for word in ("--head", head)]
    assert run(["guarantee", "verify", str(job.run_dir), *heads]) == 0


def test_workers_exit_and_the_job_is_lost_when_the_launcher_is_killed(
    launch: Callable[..., FakeWorkerJob], capsys: pytest.CaptureFixture[str]
) -> None:
    def guarantee() -> tuple[int, int, bool]:
        assert run(["guarantee", "report", str(job.run_dir), "--json"]) == 0
        report = json.loads(capsys.readouterr().out)
        return report["jobs"]["lost"], report["total"]["failures"], report["provisional"]

    job = launch(*TWO_AND_A_SPARE, *LONG, "--child")
    job.until(job.training)
    assert guarantee() == (0, 0, True)
    job.process.kill()
    job.process.wait(10)
    assert guarantee() == (1, 1, True)
    wait_until(
        lambda: not job.members() and not any(job.job in name for name in os.listdir("/dev/shm")),
        30,
        "the workers and their shared memory to go",
        poll_s=0.1,
        details=job.members,
    )
    command = [sys.executable, "-m", "keepstep", "status", str(job.run_dir), "--json"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=60, check=True)
    assert json.loads(done.stdout)["state"] == "lost"


# ---- script behavior ------------------------------------------------------------------------------


def test_script_exception_prints_its_traceback_and_sets_the_exit_code(
    launch: Callable[..., FakeWorkerJob],
) -> None:
    job = launch(*TWO_AND_A_SPARE, str(FAKE), "--steps", "1000", "--raise-at", "5")
    assert job.end() == 17
    trace, last = job.output.index("ValueError: of the user"), job.output.index("ended with exit code 17")
    assert trace < last
    assert job.incidents() == []
    assert_cleaned_up(job)


def test_redirected_output_goes_only_to_the_logs(launch: Callable[..., FakeWorkerJob]) -> None:
    job = launch("--nproc-per-node", "1", "-r", "3", str(FAKE), "--steps", "3", "--verbose")
    assert job.end() == 0
    (log,) = (job.run_dir / "logs").glob("worker-0.stdout")
    line = log.read_text().splitlines()[0]
    assert line and line not in job.output


def test_usage_error_prints_one_line_and_exits_with_2(launch: Callable[..., FakeWorkerJob]) -> None:
    job = launch("--nproc-per-node", "2", str(FAKE), "--steps", "10", "--reject", "protect the optimizer too")
    assert job.end() == 2
    assert "keepstep: error: protect the optimizer too" in job.output
    assert_cleaned_up(job)


def test_script_without_init_gets_a_warning(launch: Callable[..., FakeWorkerJob]) -> None:
    job = launch("--nproc-per-node", "2", str(FAKE), "--steps", "10", "--skip-init")
    assert job.end() == 0
    assert "runs unprotected" in job.output and "neither init_process_group nor keepstep.init()" in job.output
    assert_cleaned_up(job)


def test_unread_stdout_does_not_block_the_job(launch: Callable[..., FakeWorkerJob]) -> None:
    unread, write = os.pipe()
    job = launch("--nproc-per-node", "1", str(FAKE), "--steps", "40", "--verbose", stdout=write)
    os.close(write)
    try:
        assert job.end() == 0
        assert_cleaned_up(job)
    finally:
        os.close(unread)


# ---- bad input that needs a process -----------------------------------------------------------------


def rejection(tmp_path: Path, *command: str) -> str:
    """Return the one-line error with which `keepstep run` rejects `command`."""
    done = subprocess.run(
        [sys.executable, "-m", "keepstep", "run", *command],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 2 and done.stdout == "" and done.stderr.count("\n") == 1, done
    return done.stderr


def test_port_in_use_is_a_one_line_error(tmp_path: Path) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        assert f"port {port}" in rejection(
            tmp_path, "--controller-port", str(port), str(FAKE), "--steps", "1"
        )
        for flag in ("--peer-port", "--metrics-port"):  # ports of the embedded agent
            assert f"{flag}: port {port} on" in rejection(
                tmp_path, flag, str(port), str(FAKE), "--steps", "1"
            )
    assert not (tmp_path / "keepstep-runs").exists(), "no run directory may be created"


def test_embedded_agent_startup_error_ends_the_job_immediately(
    launch: Callable[..., FakeWorkerJob],
) -> None:
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = str(free.getsockname()[1])
    job = launch("--peer-port", port, "--metrics-port", port, str(FAKE), "--steps", "1")
    assert job.end() == 2, job.output
    assert f"error: --metrics-port {port} on 127.0.0.1 is in use\n" in job.output
    assert_cleaned_up(job)


def test_run_directory_cannot_be_reused(tmp_path: Path, launch: Callable[..., FakeWorkerJob]) -> None:
    job = launch("--nproc-per-node", "1", str(FAKE), "--steps", "3")
    assert job.end() == 0
    assert "already contains a run" in rejection(tmp_path, "--log-dir", str(job.run_dir), str(FAKE))


def guarantee_of(job: FakeWorkerJob, capsys: pytest.CaptureFixture[str]) -> dict:
    assert run(["guarantee", "report", str(job.run_dir), "--json"]) == 0
    return json.loads(capsys.readouterr().out)


def test_stop_of_a_stalled_job_is_a_failure(launch: Callable[..., FakeWorkerJob], capsys) -> None:
    impatient = (
        "from keepstep.controller.diagnostics import stalls; stalls.LOG_AFTER_S = 0; "
        "stalls.StallDetector.stall_threshold_s = lambda self: 0; stalls.EARLIER_PAUSE_FACTOR = 0; "
        "from keepstep.__main__ import main; main()"
    )
    job = launch("--nproc-per-node", "2", *LONG, program=("-c", impatient))
    job.until(job.training)
    job.process.terminate()
    assert job.end() == 143
    [failure] = guarantee_of(job, capsys)["incidents"]
    assert failure["counted"] and failure["supported"] and not failure["resolved"]
    assert failure["because"].startswith("no step for")


@pytest.mark.parametrize("code", [1, 137])
def test_exit_code_of_an_unprotected_job_blames_nobody(
    launch: Callable[..., FakeWorkerJob], capsys, code
) -> None:
    job = launch("--no-python", "sh", "-c", f"exit {code}")
    assert job.end() == code
    [failure] = guarantee_of(job, capsys)["incidents"]
    assert failure["counted"] and failure["supported"] and failure["cause"] == "unknown"
