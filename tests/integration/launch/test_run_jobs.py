"""`keepstep run` with real processes: how jobs end, and that nothing of them is ever left.

The workers are small scripts that speak the wire without torch; what matters here is everything around.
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
import time
from collections.abc import Callable
from pathlib import Path

import psutil
import pytest

from keepstep.cli.main import run
from keepstep.ledger.rundir import RunDirectory, write_private
from keepstep.ledger.store import LedgerReader
from tests.integration.launched import (
    FAKE,
    LONG,
    ROOT,
    TWO_AND_A_SPARE,
    Launched,
    assert_nothing_is_left,
)

pytestmark = [pytest.mark.integration, pytest.mark.timeout(180)]

# `python -m keepstep`, but that an hour of the ledger's head lasts 50 ms.
SHORT_HOURS = (
    "from keepstep.ledger.signing import Heads; Heads.run.__defaults__ = (0.05,); "
    "from keepstep.__main__ import main; main()"
)
TOLD_HEAD = re.compile(r"ledger: [1-9]\d* entries, head ([0-9a-f]{64})")


# ---- the ordinary end -----------------------------------------------------------------------------


def signing(folder: Path) -> tuple[str, ...]:
    """Options with which the ledger is signed, and its public.pem; none without `cryptography`."""
    if importlib.util.find_spec("cryptography") is None:
        return ()
    from cryptography.hazmat.primitives import serialization as form
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    key, private = Ed25519PrivateKey.generate(), folder / "private.pem"
    write_private(
        private, key.private_bytes(form.Encoding.PEM, form.PrivateFormat.PKCS8, form.NoEncryption()).decode()
    )
    (folder / "public.pem").write_bytes(
        key.public_key().public_bytes(form.Encoding.PEM, form.PublicFormat.SubjectPublicKeyInfo)
    )
    return ("--ledger-key", str(private))


def test_a_job_runs_to_its_end_and_leaves_only_its_run_directory_with_a_signed_ledger(
    launch: Callable[..., Launched], tmp_path: Path
) -> None:
    job = launch(*TWO_AND_A_SPARE, *signing(tmp_path), str(FAKE), "--steps", "60")
    sockets: set[str] = set()
    job.until(lambda: bool(job.members()))
    sockets.update(process.environ()["KEEPSTEP_SOCKET"] for process in job.members() if process.is_running())
    address = job.address()
    assert RunDirectory(job.run_dir).token_file.stat().st_mode & 0o777 == 0o600
    assert RunDirectory(job.run_dir).address_file.stat().st_mode & 0o777 == 0o600
    assert job.end() == 0
    assert_nothing_is_left(job)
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
    assert "finished after" in job.said and "Traceback" not in job.said
    assert f"ledger head {newest.hash[:16]}" in job.said


@pytest.mark.parametrize("launch_as", ["module", "program"])
def test_a_module_and_a_program_are_started_as_torchrun_does(
    launch: Callable[..., Launched], tmp_path: Path, launch_as: str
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
    assert "--rdzv-conf has no effect" in job.said
    assert_nothing_is_left(job)


# ---- being stopped --------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143), (signal.SIGHUP, 129)]
)
def test_a_signal_ends_everything_in_order(launch: Callable[..., Launched], number: int, code: int) -> None:
    job = launch(*TWO_AND_A_SPARE, *LONG, "--child")
    job.until(job.training)
    assert len(job.members()) >= 6  # three workers, each with a child of its own
    job.process.send_signal(number)
    assert job.end() == code
    assert_nothing_is_left(job)
    assert "ending the job in order" in job.said and "\nTraceback" not in job.said
    assert ("] KeyboardInterrupt" in job.said) == (job.process.returncode == 130)


def test_the_second_ctrl_c_ends_at_once_what_ignores_the_first(launch: Callable[..., Launched]) -> None:
    job = launch(*TWO_AND_A_SPARE, "--shutdown-timeout", "100", *LONG, "--stubborn", "--child")
    job.until(job.training)
    job.process.send_signal(signal.SIGINT)
    job.until(lambda: "ending the job in order" in job.said)
    with pytest.raises(subprocess.TimeoutExpired):
        job.process.wait(1.0)
    job.process.send_signal(signal.SIGINT)
    assert job.end(timeout_s=15) == 130
    assert_nothing_is_left(job)


def test_a_worker_that_ignores_sigterm_is_killed_after_the_time_given(
    launch: Callable[..., Launched],
) -> None:
    job = launch("--nproc-per-node", "2", "--shutdown-timeout", "0.5", *LONG, "--stubborn")
    job.until(job.training)
    job.process.send_signal(signal.SIGTERM)
    assert job.end(timeout_s=25) == 143
    assert_nothing_is_left(job)


def test_a_signal_while_workers_still_start_leaves_nothing_either(launch: Callable[..., Launched]) -> None:
    job = launch(*TWO_AND_A_SPARE, *LONG)
    job.until(lambda: bool(job.members()))
    job.process.send_signal(signal.SIGINT)
    assert job.end() == 130
    assert_nothing_is_left(job)


def test_a_signal_while_modules_are_still_imported_ends_the_job_at_once(
    launch: Callable[..., Launched], tmp_path: Path
) -> None:
    (tmp_path / "slow.py").write_text("import time\ntime.sleep(100)\n")
    job = launch(*TWO_AND_A_SPARE, "--preload", "slow", *LONG)
    launcher = psutil.Process(job.process.pid)
    job.until(lambda: bool(launcher.children()))
    importing = launcher.children()
    job.process.send_signal(signal.SIGINT)
    assert job.end(timeout_s=8) == 130
    assert psutil.wait_procs(importing, timeout=10)[1] == []
    assert_nothing_is_left(job)


def test_without_a_spare_fresh_workers_are_counted_and_then_waited_for_in_vain(
    launch: Callable[..., Launched],
) -> None:
    job = launch("--nproc-per-node", "2", "--max-restarts", "1", "--spare-timeout", "1", *LONG)
    job.until(job.training)
    job.worker(1).kill()
    job.until(lambda: "incident 1 is over" in job.said)
    job.worker(2).kill()  # which took the freed slot
    assert job.end() == 75
    assert "waiting for a spare for rank 1: no slot's worker may be started again" in job.said
    assert "(max restarts 1), giving up after 1 s" in job.said
    assert "waited 1 s for a spare for rank 1" in job.said and "nothing is left to go on with" in job.said
    assert_nothing_is_left(job)


def test_the_api_can_stop_the_job(launch: Callable[..., Launched]) -> None:
    job = launch("--nproc-per-node", "2", *LONG, program=("-c", SHORT_HOURS))
    job.until(job.training)
    # Meanwhile it tells its ledger's head again and again, for whoever keeps one.
    job.until(lambda: len(set(TOLD_HEAD.findall(job.said))) > 1)
    assert job.ask("/api/stop", "POST", '{"hard": true}')[0] == 202
    assert job.end() == 143
    assert_nothing_is_left(job)
    heads = [word for head in TOLD_HEAD.findall(job.said) for word in ("--head", head)]
    assert run(["guarantee", "verify", str(job.run_dir), *heads]) == 0


def test_workers_do_not_outlive_a_launcher_that_is_killed(launch: Callable[..., Launched]) -> None:
    job = launch(*TWO_AND_A_SPARE, *LONG, "--child")
    job.until(job.training)
    job.process.kill()
    job.process.wait(10)
    deadline = time.monotonic() + 30
    while time.monotonic() < deadline and (
        job.members() or any(job.job in name for name in os.listdir("/dev/shm"))
    ):
        time.sleep(0.1)
    assert not job.members()
    assert not [name for name in os.listdir("/dev/shm") if job.job in name]
    command = [sys.executable, "-m", "keepstep", "status", str(job.run_dir), "--json"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=60, check=True)
    assert json.loads(done.stdout)["state"] == "lost"


# ---- what scripts do ------------------------------------------------------------------------------


def test_a_script_that_raises_ends_the_job_with_its_code_and_its_traceback_first(
    launch: Callable[..., Launched],
) -> None:
    job = launch(*TWO_AND_A_SPARE, str(FAKE), "--steps", "1000", "--raise-at", "5")
    assert job.end() == 17
    trace, last = job.said.index("ValueError: of the user"), job.said.index("ended with exit code 17")
    assert trace < last
    assert job.incidents() == []
    assert_nothing_is_left(job)


def test_what_is_redirected_stands_in_the_logs_alone(launch: Callable[..., Launched]) -> None:
    job = launch("--nproc-per-node", "1", "-r", "3", str(FAKE), "--steps", "3", "--chatty")
    assert job.end() == 0
    (log,) = (job.run_dir / "logs").glob("worker-0.stdout")
    line = log.read_text().splitlines()[0]
    assert line and line not in job.said


def test_what_the_library_refuses_is_one_line_and_code_2(launch: Callable[..., Launched]) -> None:
    job = launch("--nproc-per-node", "2", str(FAKE), "--steps", "10", "--refuse", "protect the optimizer too")
    assert job.end() == 2
    assert "keepstep: error: protect the optimizer too" in job.said
    assert_nothing_is_left(job)


def test_a_script_that_never_calls_init_is_told_so(launch: Callable[..., Launched]) -> None:
    job = launch("--nproc-per-node", "2", str(FAKE), "--steps", "10", "--silent")
    assert job.end() == 0
    assert "runs unprotected" in job.said and "without calling keepstep.init()" in job.said
    assert_nothing_is_left(job)


def test_output_that_nobody_reads_does_not_stop_the_job(launch: Callable[..., Launched]) -> None:
    unread, write = os.pipe()
    job = launch("--nproc-per-node", "1", str(FAKE), "--steps", "40", "--chatty", output=write)
    os.close(write)
    try:
        assert job.end() == 0
        assert_nothing_is_left(job)
    finally:
        os.close(unread)


# ---- bad input that needs a process -----------------------------------------------------------------


def refused(tmp_path: Path, *command: str) -> str:
    """The one line with which `keepstep run` refuses."""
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


def test_a_port_in_use_is_one_line(tmp_path: Path) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        assert f"port {port}" in refused(tmp_path, "--controller-port", str(port), str(FAKE), "--steps", "1")
        for flag in ("--peer-port", "--metrics-port"):  # the agent's own, beside the controller
            assert f"{flag}: port {port} on" in refused(tmp_path, flag, str(port), str(FAKE), "--steps", "1")
    assert not (tmp_path / "keepstep-runs").exists(), "nothing was begun"


def test_what_only_the_launchers_own_agent_finds_out_ends_the_job_at_once(
    launch: Callable[..., Launched],
) -> None:
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = str(free.getsockname()[1])
    job = launch("--peer-port", port, "--metrics-port", port, str(FAKE), "--steps", "1")
    assert job.end() == 2, job.said
    assert f"error: --metrics-port {port} on 127.0.0.1 is in use\n" in job.said
    assert_nothing_is_left(job)


def test_a_run_directory_is_used_once(tmp_path: Path, launch: Callable[..., Launched]) -> None:
    job = launch("--nproc-per-node", "1", str(FAKE), "--steps", "3")
    assert job.end() == 0
    assert "already holds a run" in refused(tmp_path, "--log-dir", str(job.run_dir), str(FAKE))
