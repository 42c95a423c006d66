"""`make test-wheel`: real jobs on a wheel installed without extras in a new environment outside the checkout.

Nothing here imports Keepstep or uses tests/prefork. The file's name keeps it out of `make test`.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import secrets
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil
import pytest

from tests.support.waiting import wait_until

ROOT = Path(__file__).resolve().parents[2]
PYTHON = os.environ.get("WHEEL_PYTHON", sys.executable)
TIMEOUT_S = 400
STEPS = 48  # three epochs of the quick start
ENVIRONMENT = {
    name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "KEEPSTEP_"))
}
ENVIRONMENT["OMP_NUM_THREADS"] = "1"  # the default depends on the ranks per node, and changes rounding

pytestmark = pytest.mark.timeout(1800)


@dataclass
class Installation:
    """A working directory with `venv` and `train.py` in it."""

    folder: Path

    @contextlib.contextmanager
    def start(self, line: str, **options: Any) -> Iterator[subprocess.Popen[str]]:
        program, *arguments = shlex.split(line)
        command = [self.folder / "venv/bin" / program, *arguments]
        with subprocess.Popen(command, cwd=self.folder, env=ENVIRONMENT, text=True, **options) as process:
            try:
                yield process
            finally:
                if process.poll() is None:
                    kill_tree(process.pid)

    def run(self, line: str) -> str:
        with self.start(line, stdout=subprocess.PIPE) as process:
            output, _ = process.communicate(timeout=TIMEOUT_S)
        assert process.returncode == 0, output
        return output

    def losses(self, *run_dirs: str) -> dict[tuple[str, int], float]:
        lines = [
            (path.stem, json.loads(line))
            for run_dir in run_dirs
            for path in (self.folder / run_dir).glob("reports/rank-*.jsonl")
            for line in path.read_text().split("\n")[:-1]
        ]
        return {(rank, line["step"]): line["loss"] for rank, line in lines if "loss" in line}

    def wait_for_training(self, job: subprocess.Popen[str], run_dir: str) -> None:
        wait_until(
            lambda: ("rank-0", 8) in self.losses(run_dir),
            TIMEOUT_S,
            "step 8",
            poll_s=0.05,
            ended=lambda: job.poll() is not None,
        )

    def assert_one_exact_recovery(self, run_dir: str) -> None:
        [incident] = json.loads(self.run(f"keepstep incidents --run {run_dir} --json"))
        assert (incident["resolution"], incident["steps_lost"], incident["bit_exact"]) == ("rebuilt", 0, True)


def kill_tree(pid: int) -> None:
    parent = psutil.Process(pid)
    for process in (parent, *parent.children(recursive=True)):
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Installation]:
    folder = tmp_path_factory.mktemp("wheel")
    # Build from a copy: setuptools would pack stale files from an earlier build/.
    ignored = shutil.ignore_patterns(".*", "build", "*.egg-info", "__pycache__", "keepstep-runs")
    shutil.copytree(ROOT, folder / "source", ignore=ignored)
    subprocess.run([PYTHON, "-m", "venv", folder / "venv"], check=True, timeout=TIMEOUT_S)
    installation = Installation(folder)
    installation.run("pip wheel -q --no-deps ./source")
    [wheel] = folder.glob("keepstep-*.whl")
    installation.run(f"pip install -q --no-compile -c source/constraints.txt {wheel.name}")
    shutil.rmtree(folder / "source")
    script = re.findall(r"(?ms)^```python\n(.*?)^```", (ROOT / "README.md").read_text(encoding="utf-8"))[0]
    assert "range(50)" in script
    (folder / "unmodified.py").write_text(script.replace("range(50)", "range(3)"))
    script = (ROOT / "examples" / "model_aware.py").read_text(encoding="utf-8")
    assert "epochs=50)" in script
    (folder / "train.py").write_text(script.replace("epochs=50)", "epochs=3)"))
    yield installation
    shutil.rmtree(folder / "venv")


@pytest.fixture(scope="module")
def baseline(installed: Installation) -> dict[tuple[str, int], float]:
    assert "the last loss is" in installed.run("keepstep run --nproc-per-node 2 --log-dir baseline train.py")
    losses = installed.losses("baseline")
    assert len(losses) == 2 * STEPS
    return losses


def test_package_is_imported_from_the_new_environment(installed: Installation) -> None:
    path = installed.run("python -c 'import keepstep; print(keepstep.__file__)'")
    assert Path(path.strip()).is_relative_to(installed.folder / "venv")


def test_every_command_has_help(installed: Installation) -> None:
    commands = ["keepstep"]
    for command in commands:
        text = installed.run(f"{command} --help")
        assert f"Usage: {command}" in text
        commands += [
            f"{command} {name}" for name in re.findall(r"(?m)^  (\S+)", text.partition("Commands:")[2])
        ]
    assert {"keepstep run", "keepstep demo", "keepstep guarantee verify"} <= set(commands)


@pytest.mark.usefixtures("baseline")
def test_packaged_data_files_are_found(installed: Installation) -> None:
    assert json.loads(installed.run("keepstep simulate llama3 --gpus 16 --json"))
    installed.run("keepstep report baseline --html report.html")
    assert "<html" in (installed.folder / "report.html").read_text(encoding="utf-8")


@pytest.mark.usefixtures("baseline")
def test_dashboard_serves_every_asset_and_the_figures(installed: Installation) -> None:
    with installed.start("keepstep dashboard baseline --no-browser", stdout=subprocess.PIPE) as server:
        assert server.stdout is not None
        base, token = server.stdout.readline().split()[-1].split("#token=")
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        opener.addheaders = [("Authorization", f"Bearer {token}")]
        for asset in (ROOT / "keepstep" / "dashboard" / "static").iterdir():
            with opener.open(f"{base}static/{asset.name}", timeout=TIMEOUT_S) as answer:
                assert answer.read() == asset.read_bytes()
        with opener.open(f"{base}api/figures", timeout=TIMEOUT_S) as answer:
            assert json.load(answer)["charts"]


def test_gpu_test_workload_is_installed(installed: Installation) -> None:
    module = installed.run("python -c 'from keepstep.tools.doctor import gpu_runs; print(gpu_runs.WORKLOAD)'")
    assert "--state-mb" in installed.run(f"python -m {module.strip()} --help")


def test_quick_start_recovers_exactly(installed: Installation) -> None:
    assert "Identical: 18 steps" in installed.run(
        "keepstep prove --ranks 2 --kill rank=1,step=7 unmodified.py"
    )


def test_model_aware_script_survives_a_kill(installed: Installation, baseline: dict[Any, float]) -> None:
    with installed.start("keepstep run --nproc-per-node 2 --spares 1 --log-dir killed train.py") as job:
        installed.wait_for_training(job, "killed")
        workers = json.loads(installed.run("keepstep status killed --json"))["workers"]
        os.kill(next(worker["pid"] for worker in workers if worker["rank"] == 1), signal.SIGKILL)
        assert job.wait(TIMEOUT_S) == 0
    assert installed.losses("killed") == baseline
    installed.assert_one_exact_recovery("killed")
    assert "SIGKILL" in installed.run("keepstep incidents show 1 --run killed")


def test_model_aware_script_survives_a_node_loss(installed: Installation, baseline: dict[Any, float]) -> None:
    token = installed.folder / "job.token"
    token.touch(0o600)
    token.write_text(secrets.token_urlsafe(32))
    with socket.create_server(("127.0.0.1", 0)) as probe:
        endpoint = f"127.0.0.1:{probe.getsockname()[1]}"
    launch = f"keepstep run --nnodes 2 --nproc-per-node 1 --spares 1 --rdzv-endpoint {endpoint} --token-file job.token"
    agent = f"keepstep agent --join {endpoint} --spare-node --node spare --token-file job.token"
    with (
        installed.start(f"{launch} --node-rank 0 --log-dir head train.py") as head,
        installed.start(f"{launch} --node-rank 1 --log-dir lost train.py") as lost,
        installed.start(f"{agent} --log-dir spare") as spare,
    ):
        installed.wait_for_training(head, "head")
        kill_tree(lost.pid)
        assert (head.wait(TIMEOUT_S), spare.wait(TIMEOUT_S)) == (0, 0)
    assert installed.losses("lost", "head", "spare") == baseline
    installed.assert_one_exact_recovery("head")


def test_demo_recovers_exactly(installed: Installation) -> None:
    output = installed.run("keepstep demo --steps 20 --seed 1 --json demo.json")
    assert output.startswith("Transparent mode") and "the script calls init_process_group" in output
    result = json.loads((installed.folder / "demo.json").read_text())
    assert (result["identical"], result["steps"], result["committed_steps_lost"]) == (True, 20, 0)
