"""`keepstep demo` trains on the GPUs that it finds, and shares them if they are too few."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from keepstep.platforms.gpu_sharing import LIMITS
from keepstep.tools.local_job import read_notes
from tests.cuda.lane import Lane
from tests.cuda.test_prove import show_gpus

LIMIT_S = 900

pytestmark = pytest.mark.timeout(LIMIT_S + 30)


def assert_identical_on_gpus(folder: Path, mode: str) -> tuple[str, str | None]:
    """Run the demo, and return its output and its report's `shared_gpu`."""
    flags = ("--steps=20", "--seed=1", f"--mode={mode}", "--json=result.json", "--out=demos")
    done = subprocess.run(
        [sys.executable, "-m", "keepstep", "demo", *flags],
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=LIMIT_S,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    result = json.loads((folder / "result.json").read_text())
    assert result["identical"]
    [runs] = (folder / "demos").iterdir()
    assert read_notes(runs / "struck", "uses_gpus") and read_notes(runs / "undisturbed", "uses_gpus")
    return done.stdout, result["shared_gpu"]


@pytest.mark.parametrize("mode", ["transparent", "model-aware"])
def test_demo_shares_one_gpu(lane: Lane, tmp_path: Path, mode: str, monkeypatch: pytest.MonkeyPatch) -> None:
    show_gpus(1, monkeypatch)
    output, shared_gpu = assert_identical_on_gpus(tmp_path, mode)
    assert output.count(" share 1 GPU") == output.count(LIMITS) == 1, output
    assert shared_gpu == LIMITS


@pytest.mark.several_gpus
def test_demo_shares_nothing_with_five_gpus(lane: Lane, tmp_path: Path) -> None:
    output, shared_gpu = assert_identical_on_gpus(tmp_path, "transparent")
    assert "has its own GPU" in output and LIMITS not in output and shared_gpu is None, output
