"""The checks of `keepstep doctor`, under real faults such as full memory and ports in use."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import resource
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch

from keepstep.agent.workers.limits import open_files_warning
from keepstep.config.addresses import Endpoint
from keepstep.core.events import StopRequested
from keepstep.model_aware import torch_compat
from keepstep.native.libraries import BUILD_COMMAND, LIBRARIES, NativeLibrary
from keepstep.tools.doctor import host, pytorch
from keepstep.tools.doctor.cluster import ControllerChecks, network_checks
from keepstep.tools.doctor.host import Check
from keepstep.wire.transport.auth import read_token
from tests.support.native_code import NEED
from tests.support.needs import skip_or_fail
from tests.unit.controller import scripted

ROOT = Path(__file__).resolve().parents[3]
UNWRITABLE = Path("/proc/keepstep")  # not even root can create it


def by_name(checks: Iterator[Check]) -> dict[str, Check]:
    return {check.name: check for check in checks}


def test_native_libraries_are_loaded(monkeypatch: pytest.MonkeyPatch) -> None:
    if not all(library.path.exists() for library in LIBRARIES):
        skip_or_fail(NEED, "needs a C compiler")
    monkeypatch.delenv("KEEPSTEP_EXTENSION", raising=False)
    found = [(check.outcome, check.found) for check in host.native_libraries()]
    assert found == [("ok", f"{library.file_name} can be loaded") for library in LIBRARIES]


def test_missing_library_warns_of_its_loss_unless_turned_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(NativeLibrary, "path", Path("/nonexistent"))
    monkeypatch.setenv("KEEPSTEP_EXTENSION", "off")
    extension, hooks = host.native_libraries()
    assert (extension.outcome, extension.found) == ("ok", "turned off by KEEPSTEP_EXTENSION=off")
    assert hooks.outcome == "warning" and "was not built" in hooks.found
    assert "can change the job's files" in hooks.fix and BUILD_COMMAND in hooks.fix


def test_healthy_machine_has_no_failed_check(tmp_path: Path) -> None:
    found = [
        *host.versions(),
        host.process_watching(),
        host.stacks(),
        host.sockets(),
        *host.run_directory(tmp_path / "not" / "yet"),
        *host.gpus(),
    ]
    assert not [check for check in found if check.outcome == "failed"]
    assert not list(tmp_path.iterdir()), "nothing is left behind"


@contextlib.contextmanager
def tmpfs(folder: Path, size: str) -> Iterator[Path]:
    mounted = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", str(folder)], capture_output=True, check=False
    )
    if mounted.returncode:
        pytest.skip("cannot mount a tmpfs here")
    try:
        yield folder
    finally:
        subprocess.run(["umount", str(folder)], check=True)


def test_insufficient_shared_memory_reports_both_sizes(tmp_path: Path) -> None:
    with tmpfs(tmp_path, "1m") as small:
        failed = host.shared_memory(8, 4 << 20, small)
        tight = host.shared_memory(2, 4 << 20, small)
    assert failed.outcome == "failed"
    assert "1.05 MB free of 1.05 MB, 8 workers need 2.1 MB to 168 MB" in failed.found
    assert "--shm-size" in failed.fix
    assert tight.outcome == "warning"
    assert host.shared_memory(1, 1, UNWRITABLE).outcome == "failed"


def test_port_in_use_fails_if_requested_and_warns_otherwise() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        asked = by_name(host.ports([port], asked=True))
        default = by_name(host.ports([port], asked=False))
    assert (asked[f"port {port}"].outcome, default[f"port {port}"].outcome) == ("failed", "warning")
    assert "in use" in asked[f"port {port}"].found
    assert by_name(host.ports([port], asked=True))[f"port {port}"].outcome == "ok"


def test_run_directory_that_cannot_be_written_fails() -> None:
    (check,) = host.run_directory(UNWRITABLE / "runs")
    assert check.outcome == "failed"
    assert "/proc cannot be written" in check.found


def test_full_disk_fails_and_fsync_is_measured(tmp_path: Path) -> None:
    with tmpfs(tmp_path, "1m") as small:
        found = by_name(host.run_directory(small / "runs"))
    assert found["disk"].outcome == "failed"
    assert "fsync takes" in found["ledger's disk"].found


@pytest.mark.parametrize("hard", [2304, resource.RLIM_INFINITY])
def test_low_soft_limit_of_open_files_passes_as_at_a_launch(
    monkeypatch: pytest.MonkeyPatch, hard: int
) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (1024, hard))
    assert host.file_limit(ranks=512).outcome == "ok"
    assert open_files_warning("a", 512) is None


def test_low_open_file_limit_fails_for_many_ranks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (1024, 2303))
    assert host.file_limit(ranks=64).outcome == "ok"
    many = host.file_limit(ranks=512)
    assert (many.outcome, many.found) == ("failed", "2303 open files allowed, 512 ranks may need 2304")
    assert "ulimit -Hn" in many.fix
    assert open_files_warning("a", 512) is not None


def test_unwritable_socket_directory_fails() -> None:
    assert host.sockets(UNWRITABLE).outcome == "failed"


def test_missing_py_spy_is_a_warning(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    check = host.stacks()
    assert (check.outcome, check.found) == ("warning", "not installed")


def test_unreadable_gpu_is_reported(tmp_path: Path) -> None:
    (tmp_path / "nvidia0").touch()
    (tmp_path / "nvidiactl").touch()
    checks = list(host.gpus(tmp_path))
    assert checks[0].outcome in ("warning", "failed")
    assert "1 GPUs" in checks[0].found


# ---- other nodes ----------------------------------------------------------------------------------


def link(
    one: str, other: str, rate: float | None, latency_s: float = 0.0001, detail: str = ""
) -> dict[str, Any]:
    return {"from": one, "to": other, "bytes_per_s": rate, "latency_s": latency_s, "detail": detail}


def clock(node: str, ahead_s: float | None, error_s: float = 0.001, detail: str = "") -> dict[str, Any]:
    return {"node": node, "ahead_s": ahead_s, "error_s": error_s, "detail": detail}


def test_broken_and_slow_links_are_reported() -> None:
    nodes = list("abcde")
    links = [
        link("a", "b", 10e9),
        link("b", "c", 2e9),
        link("c", "d", 5e6),
        link("d", "e", None, detail="cannot send to e (10.0.0.5 port 4242): TimeoutError"),
        link("e", "a", 9e9),
    ]
    found = by_name(network_checks({"nodes": nodes, "clocks": [], "links": links}))
    assert {name: check.outcome for name, check in found.items()} == {
        "b to c": "warning",
        "c to d": "failed",
        "d to e": "failed",
        "network": "failed",
    }
    assert "10.0.0.5 port 4242" in found["d to e"].found
    assert "firewall" in found["d to e"].fix


def test_clock_offset_warns_only_beyond_measurement_error() -> None:
    clocks = [clock("a", 0.25, 0.2), clock("b", -0.5, 0.01), clock("c", None, detail="no answer in 2 s")]
    found = by_name(network_checks({"nodes": ["a", "b", "c"], "clocks": clocks, "links": []}))
    assert "clock of a" not in found
    assert found["clock of b"].outcome == "warning"
    assert "500.0 ms (± 10.0) behind" in found["clock of b"].found
    assert found["clock of c"].outcome == "warning"


def test_unreachable_controller_gives_one_failed_check() -> None:
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        (check,) = ControllerChecks(Endpoint("127.0.0.1", bound.getsockname()[1]), "x" * 32, None).checks()
    assert check.outcome == "failed"
    assert "refused" in check.found.lower()


def test_read_only_token_skips_network_measurement_with_warning(
    tmp_path: Path,
) -> None:
    """Regression: this was reported as a controller that had stopped responding."""
    found: list[Check] = []

    async def scenario(job: scripted.Job, running: asyncio.Task[int]) -> None:
        endpoint = Endpoint("127.0.0.1", int(job.server.url.rsplit(":", 1)[1]))
        reader = ControllerChecks(endpoint, read_token(scripted.TOKEN), None)
        found.extend(await asyncio.to_thread(lambda: list(reader.checks())))
        job.controller.request_stop("SIGTERM", hard=True)

    scripted.run_scenario(tmp_path, scripted.ScriptedMachine({StopRequested: scripted.END}), scenario)
    assert "failed" not in [check.outcome for check in found]
    assert found[-1].outcome == "warning" and "this token is read-only" in found[-1].found


# ---- the command, and PyTorch ---------------------------------------------------------------------

PATCH = """
import sys
if "keepstep.model_aware.torch_compat" in sys.orig_argv:
    {what}
"""
# On a busy machine, importing PyTorch can exceed the command's time limit, so raise it.
PATIENT = """
import sys
from keepstep.cli import main
from keepstep.tools.doctor import checks
checks.LIMIT_S = 100.0
sys.exit(main.run(sys.argv[1:]))
"""
WITHOUT = {
    "a piece": "import torch; del torch.nn.parallel.DistributedDataParallel._update_process_group",
    "torch": "sys.modules['torch'] = None",
}


def doctor(folder: Path, *arguments: str, without: str = "") -> tuple[int, Any, str]:
    """Run `keepstep doctor --json`, and return its exit code, parsed output and stderr."""
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    command = ["-m", "keepstep"]
    if without:
        command = ["-c", PATIENT]
        (folder / "sitecustomize.py").write_text(PATCH.format(what=WITHOUT[without]))
        environment["PYTHONPATH"] = f"{folder}:{ROOT}"
    done = subprocess.run(
        [sys.executable, *command, "doctor", "--json", *arguments],
        capture_output=True, text=True, timeout=110, env=environment, cwd=folder, check=False,
    )  # fmt: skip
    return done.returncode, json.loads(done.stdout) if done.stdout else None, done.stderr


def outcomes(answer: Any) -> dict[str, dict[str, str]]:
    return {check["name"]: check for check in answer["checks"]}


@pytest.mark.extended
@pytest.mark.slow
def test_command_prints_json(tmp_path: Path) -> None:
    code, answer, stderr = doctor(tmp_path)
    assert code == 0, stderr
    assert answer["ok"]
    names = outcomes(answer)
    assert {"python", "kernel", "pidfd", "shared memory", "open files", "loopback", "disk", "torch"} <= set(
        names
    )
    assert not list(tmp_path.iterdir())


def test_unsupported_pytorch_warns_with_version_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    answer = {"torch": "2.99.1", "supported": "2.13", "cuda": None, "gloo": True, "missing": [], "pieces": {}}
    answer["tested"] = False
    assert next(pytorch._to_checks(answer | {"torch": "2.11.0", "tested": True})).outcome == "ok"
    check = next(pytorch._to_checks(answer))
    assert (check.outcome, check.found) == ("warning", "PyTorch 2.99.1, without CUDA")
    assert "torch==2.13.*" in check.fix
    monkeypatch.setattr(torch, "__version__", "2.99.1")
    line = torch_compat.explain(
        [torch_compat.Missing("torch.thing", torch_compat.COMMIT_BARRIER, "is missing")]
    )
    assert line.startswith("PyTorch 2.99.1: torch.thing is missing") and line.endswith(
        "is tested with PyTorch 2.9 to 2.16"
    )


@pytest.mark.parametrize(
    ("version", "tested"),
    [
        ("2.9.0", True),
        ("2.16.1+cu132", True),
        ("2.10.0.post102", True),
        ("2.8.0", False),
        ("2.17.0", False),
        ("2.15.0a0+eb65b36914.nv26.10", False),
        ("2.16.0.dev20261101+cu132", False),
    ],
)
def test_only_final_builds_of_supported_releases_count_as_tested(monkeypatch, version, tested) -> None:
    monkeypatch.setattr(torch, "__version__", version)
    assert torch_compat.is_tested() is tested


@pytest.mark.extended
@pytest.mark.slow
def test_missing_pytorch_internal_is_named(tmp_path: Path) -> None:
    code, answer, _ = doctor(tmp_path, without="a piece")
    assert code == 1
    check = outcomes(answer)["torch's own pieces"]
    assert check["outcome"] == "failed"
    assert "torch.nn.parallel.DistributedDataParallel._update_process_group is missing" in check["found"]
    assert "unprotected" in check["cure"]


@pytest.mark.slow
def test_missing_pytorch_fails(tmp_path: Path) -> None:
    code, answer, _ = doctor(tmp_path, without="torch")
    assert code == 1
    assert outcomes(answer)["torch"]["outcome"] == "failed"


@pytest.mark.slow
def test_invalid_arguments_are_rejected(tmp_path: Path) -> None:
    code, _, stderr = doctor(tmp_path, "--join", "127.0.0.1:1")
    assert code == 2
    assert "--token-file" in stderr
    code, _, stderr = doctor(tmp_path, "--run", "nowhere")
    assert code == 2
    assert "there is no run directory nowhere" in stderr
