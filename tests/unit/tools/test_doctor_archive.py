"""The archive of `keepstep doctor --gpu` is written after a hang or a signal, is bounded, and has no secrets."""

from __future__ import annotations

import json
import os
import re
import secrets
import signal
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from keepstep.core.worker.standstill import QUIET_S
from keepstep.tools.doctor.gpu import gpu_archive, gpu_plan, stuck_processes
from keepstep.tools.doctor.gpu.time_limit import CLEANUP_S, GpuTestLimit, GpuTestStopped
from keepstep.wire.transport.auth import read_token
from tests.support.doctor_archive import archived_files
from tests.support.users import as_user, give_to_user
from tests.support.waiting import wait_until

TOKEN = "planted-job-credential"
# Two GPUs, and a clock that a file sets forward.
DOCTOR = """
import pathlib
from keepstep.cli.main import main
from keepstep.tools.doctor.gpu import gpu_nodes, time_limit
gpu_nodes.visible_gpus = lambda: 2
time_limit.GpuTestLimit.elapsed_s = property(lambda _: 1200 * pathlib.Path("late").exists())
main()
"""
STUCK_TORCH = """
import ctypes, os, pathlib
def stuck_with_the_gil():
    print("leaked", os.environ["HF_TOKEN"], flush=True)
    pathlib.Path("stuck").touch()
    ctypes.PyDLL(None).sleep(200)
stuck_with_the_gil()
"""


def pack(tmp_path: Path, files: dict[str, str], found: str = "", **environ: str) -> dict[str, str]:
    folder = tmp_path / "test"
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    redactor = gpu_archive.redactor_for(environ, TOKEN)
    gpu_archive.write_archive(tmp_path / "test.tar.gz", folder, {"checks": [{"found": found}]}, redactor)
    return archived_files(tmp_path)


def test_planted_secrets_are_removed(tmp_path: Path) -> None:
    (tmp_path / "key").write_text("planted-in-a-file\n")
    environ = {
        "WANDB_API_KEY": "abcdefgh",
        "HF_TOKEN": "abcdefgh-planted",
        "DB_PASS": 'planted"quote',
        "MY_SECRET": "planted-line-1\nplanted-line-2",
        "KEEPSTEP_WEBHOOK": "https://hooks.example/planted",
    }
    key = "-----BEGIN EC PRIVATE KEY-----\nplantedAAAA\nplantedBBBB\n-----END EC PRIVATE KEY-----"
    text = "\n".join(
        [TOKEN, read_token(TOKEN), key, "planted-in-a-file", *environ.values(), "NCCL INFO kept"]
    )
    files = {
        "job/logs/worker-0.stdout": text,
        "job.node-0.console.txt": text.replace("\n", "\n[rank 0] "),
        "job.ledger.jsonl": json.dumps(text),
    }
    packed = pack(
        tmp_path, {**files, "job/token": "planted"}, text, **environ, KEEPSTEP_TLS_KEY=str(tmp_path / "key")
    )
    assert set(packed) == {*files, "results.json"}
    for content in packed.values():
        assert "planted" not in content and read_token(TOKEN) not in content and "NCCL INFO kept" in content


def test_long_log_keeps_whole_lines_of_both_ends(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gpu_archive, "MAX_FILE_BYTES", 30)
    packed = pack(tmp_path, {"job.console.txt": f"first\n{TOKEN}\n{TOKEN}\nlast\n"})
    assert packed["job.console.txt"] == "first\n[the middle is left out]\nlast\n"


def test_full_archive_lists_what_it_lacks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gpu_archive, "MAX_ARCHIVE_BYTES", 50_000)
    logs = {f"job/logs/{number:02}.stdout": secrets.token_hex(10_000) for number in range(20)}
    packed = pack(tmp_path, {**logs, "later.stacks.txt": "stacks"})
    assert "later.stacks.txt" in packed and "19.stdout" in packed["LEFT_OUT.txt"]
    assert (tmp_path / "test.tar.gz").stat().st_size < 100_000


def test_states_of_many_nodes_do_not_crowd_out_the_logs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gpu_archive, "MAX_TEXT_BYTES", 50_000)
    states = {f"node-{node}/after-job/gpus.txt": "state\n" * 1000 for node in range(20)}
    packed = pack(tmp_path, {**states, "job/logs/0.stderr": "error\n" * 1000})
    assert {"node-0/after-job/gpus.txt", "job/logs/0.stderr", "LEFT_OUT.txt"} <= set(packed)


def test_stuck_job_is_killed_only_after_its_gpus_have_had_time(monkeypatch: pytest.MonkeyPatch) -> None:
    calls = []
    monkeypatch.setattr(stuck_processes, "_signal_all", lambda _, number: calls.append(number))
    monkeypatch.setattr(stuck_processes, "time", SimpleNamespace(sleep=calls.append))
    stuck_processes.abort_with_stacks([])
    assert calls == [signal.SIGSTOP, QUIET_S, signal.SIGKILL]


def test_wait_leaves_time_for_the_archive() -> None:
    with pytest.raises(GpuTestStopped, match="time limit"):
        GpuTestLimit(CLEANUP_S).wait(lambda: False, CLEANUP_S / 2)


@pytest.mark.slow
@pytest.mark.parametrize("stop", [None, signal.SIGINT, signal.SIGTERM])
def test_stuck_job_leaves_its_stacks(tmp_path: Path, stop: signal.Signals | None) -> None:
    (tmp_path / "torch.py").write_text(STUCK_TORCH)
    give_to_user(tmp_path)
    with subprocess.Popen(
        as_user([sys.executable, "-c", DOCTOR, "doctor", "--gpu"], {str(tmp_path): tmp_path}),
        cwd=tmp_path,
        env=os.environ | {"HF_TOKEN": "planted-1", "UNRELATED": "planted-2", "NCCL_IB_HCA": "mlx5"},
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # a background shell ignores it
    ) as doctor:
        try:
            wait_until((tmp_path / "stuck").exists, 90, "the hang", ended=lambda: doctor.poll() is not None)
            if stop:
                doctor.send_signal(stop)
        finally:
            (tmp_path / "late").touch()
    assert doctor.returncode == (128 + stop if stop else 1)

    files = archived_files(tmp_path / "keepstep-runs")
    found = {check["name"]: check["found"] for check in json.loads(files["results.json"])["checks"]}
    assert (stop.name if stop else "time limit of 1200 s") in found["completion"]
    assert all(found[name].startswith("not run") for name in gpu_plan.CHECKS)
    stacks = files["unprotected.node-0.stacks.txt"]
    assert "in stuck_with_the_gil" in stacks
    assert not any(psutil.pid_exists(int(pid)) for pid in re.findall(r"=== process (\d+)", stacks))
    assert json.loads(files["node-0/versions.json"])["uid"] != 0
    assert "NCCL_IB_HCA=mlx5" in files["node-0/variables.txt"]
    assert "leaked ***" in files["unprotected.node-0.console.txt"] and "planted" not in str(files)
