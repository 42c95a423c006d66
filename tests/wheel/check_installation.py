"""The quick start of both modes recovers exactly in a new installation, on the newest PyTorch."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tests.support.processes import assert_unprivileged
from tests.wheel.installation import ENVIRONMENT, TIMEOUT_S, Installation, free_endpoint, kill_tree

STEPS = 32  # two epochs of the quick start
LOSSES = ("checks run without its C extension", "can change the job's files through native code")

pytestmark = pytest.mark.timeout(1800)


@pytest.fixture(scope="module")
def baseline(newest: Installation) -> dict[tuple[str, int], float]:
    assert "the last loss is" in newest.run("keepstep run --nproc-per-node 2 --log-dir baseline train.py")
    losses = newest.losses("baseline")
    assert len(losses) == 2 * STEPS
    return losses


def test_package_is_imported_from_the_new_environment(newest: Installation) -> None:
    path = newest.run("python -c 'import keepstep; print(keepstep.__file__)'")
    assert Path(path.strip()).is_relative_to(newest.folder / "venv")


def test_gpu_test_workload_is_installed(newest: Installation) -> None:
    module = newest.run(
        "python -c 'from keepstep.tools.doctor.gpu import gpu_runs; print(gpu_runs.WORKLOAD)'"
    )
    assert "--state-mb" in newest.run(f"python -m {module.strip()} --help")


def last_losses(output: str) -> list[str]:
    return sorted(re.findall(r"the last loss is ([\d.]+)", output))


@pytest.fixture(scope="module")
def torchrun_losses(pytorch: Installation) -> list[str]:
    port = free_endpoint().partition(":")[2]
    losses = last_losses(pytorch.run(f"torchrun --master-port {port} --nproc-per-node 2 unmodified.py"))
    assert len(losses) == 2
    return losses


@pytest.mark.parametrize(
    "environment", ["newest", "from_git", "wheel_without_compiler", "git_without_compiler"]
)
def test_quick_start_survives_a_kill(
    request: pytest.FixtureRequest, environment: str, torchrun_losses: list[str]
) -> None:
    installed: Installation = request.getfixturevalue(environment)
    with installed.start(
        "keepstep run --nproc-per-node 2 --spares 1 --log-dir quick unmodified.py", stdout=subprocess.PIPE
    ) as job:
        installed.wait_for_training(job, "quick")
        assert_unprivileged(job.pid)
        victim = installed.pid_of("quick", 1)
        mapped_files = Path(f"/proc/{victim}/maps").read_text()
        os.kill(victim, signal.SIGKILL)
        output, _ = job.communicate(timeout=TIMEOUT_S)
    assert job.returncode == 0, output
    [shown] = last_losses(output)  # the console shows only rank 0
    [replaced] = last_losses(installed.run("keepstep logs quick --rank 1"))
    assert sorted([shown, replaced]) == torchrun_losses
    [incident] = json.loads(installed.run("keepstep incidents --run quick --json"))
    assert (incident["resolution"], incident["steps_lost"]) == ("rebuilt", 0)
    status = installed.run("keepstep status quick")
    assert f"finished  step {STEPS}\n" in status and "finished after" in status
    assert "SIGKILL" in installed.run("keepstep incidents show 1 --run quick")

    is_compiled = not environment.endswith("without_compiler")
    assert ("/fast_checks." in mapped_files) == is_compiled
    spare_log = (installed.folder / "quick/logs/worker-2.stderr").read_text()
    assert f"{'also' if is_compiled else 'but not'} in the C library" in spare_log
    assert [" ".join(output.split()).count(loss) for loss in LOSSES] == [0 if is_compiled else 1] * 2, output


def doctor_outcomes(installed: Installation) -> list[str]:
    checks = json.loads(installed.run("keepstep doctor --slots 1 --json"))["checks"]
    return [check["outcome"] for check in checks if check["name"] in ("C extension", "sandbox hooks")]


def test_libraries_that_doctor_misses_can_be_built_later(sdist_without_compiler: Installation) -> None:
    installed = sdist_without_compiler
    assert doctor_outcomes(installed) == ["warning", "warning"]
    command = [installed.python, "-m", "keepstep.native.build"]
    subprocess.run(command, cwd=installed.folder, env=ENVIRONMENT, check=True, timeout=TIMEOUT_S)
    assert doctor_outcomes(installed) == ["ok", "ok"]


def test_model_aware_script_survives_a_kill(newest: Installation, baseline: dict[Any, float]) -> None:
    with newest.start("keepstep run --nproc-per-node 2 --spares 1 --log-dir killed train.py") as job:
        newest.wait_for_training(job, "killed")
        newest.kill_rank("killed", 1)
        assert job.wait(TIMEOUT_S) == 0
    assert newest.losses("killed") == baseline
    newest.assert_one_exact_recovery("killed")
    assert "SIGKILL" in newest.run("keepstep incidents show 1 --run killed")


def test_model_aware_script_survives_a_node_loss(lowest: Installation, baseline: dict[Any, float]) -> None:
    endpoint = free_endpoint()
    launch = f"keepstep run --nnodes 2 --nproc-per-node 1 --spares 1 --rdzv-endpoint {endpoint} --token-file job.token"
    agent = f"keepstep agent --join {endpoint} --spare-node --node spare --token-file job.token"
    with (
        lowest.start(f"{launch} --node-rank 0 --log-dir head train.py") as head,
        lowest.start(f"{launch} --node-rank 1 --log-dir lost train.py") as lost,
        lowest.start(f"{agent} --log-dir spare") as spare,
    ):
        lowest.wait_for_training(head, "head")
        kill_tree(lost.pid)
        assert (head.wait(TIMEOUT_S), spare.wait(TIMEOUT_S)) == (0, 0)
    assert lowest.losses("lost", "head", "spare") == baseline
    lowest.assert_one_exact_recovery("head")
