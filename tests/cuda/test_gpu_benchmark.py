"""benchmarks/gpu.py, with its tiny models on the stub. On a GPU, it is a part of `make test-gpu` by itself."""

import gzip
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks import fill_readme
from tests.cuda.stub.build import ROOT

pytestmark = [pytest.mark.timeout(900), pytest.mark.usefixtures("stub")]


def run_benchmark(
    folder: Path, *options: str, **variables: str
) -> tuple[subprocess.CompletedProcess[str], dict]:
    """Return the finished benchmark and its JSON. Its jobs leave their files in `folder`."""
    command = [sys.executable, ROOT / "benchmarks/gpu.py", "--json", "gpu.json", "--logs", ".", *options]
    done = subprocess.run(command, cwd=folder, env=os.environ | variables, capture_output=True, text=True)
    assert (folder / "gpu.json").exists(), done.stdout + done.stderr
    return done, json.loads((folder / "gpu.json").read_text())


def test_llama_is_timed_recorded_recovered_and_saved(tmp_path):
    done, result = run_benchmark(tmp_path, "--only", "llama", "--timeline")
    assert done.returncode == 0, done.stdout + done.stderr
    figures = result["figures"]
    assert {"llama_added", "mirrored_added", "mirrored_claimed", "mirrored_extra_host_gib"} < figures.keys()
    assert min(figures[f"mirrored_{name}"] for name in ("extra_gib", "recovery_s", "save_s", "save_gb")) > 0
    assert figures["mirrored_extra_gib"] > figures["llama_extra_gib"]
    assert not any(name.startswith("vision") for name in figures)
    assert "its figures mean nothing" in done.stdout and "stub" in fill_readme.why_unpublishable(result)
    events = json.loads(gzip.decompress((tmp_path / "mirrored/timeline.json.gz").read_bytes()))["traceEvents"]
    calls = [event for event in events if event.get("cat") == "python_function"]
    assert len({call["tid"] for call in calls if "worker/mirror/" in call["name"]}) > 1


def test_benchmark_goes_on_after_a_failed_job(tmp_path):
    # The kill ends the job without a mirror. The one with a mirror recovers, but was not healthy.
    faults = json.dumps(["rank=0,step=4,at=backward"])
    done, result = run_benchmark(tmp_path, "--only", "vision", "--quick", KEEPSTEP_FAULTS=faults)
    assert (done.returncode, done.stderr.splitlines()[-1]) == (1, "failed: vision, vision_mirrored")
    assert "vision_mirrored FAILED: its times do not count, because it had an incident" in done.stdout
    assert result["figures"]["failed_runs"] == 2 and result["figures"]["vision_torchrun_step_ms"] > 0
    assert not any(name.endswith("_added") for name in result["figures"])
    assert "SIGKILL" in (tmp_path / "vision/run.console.txt").read_text()
