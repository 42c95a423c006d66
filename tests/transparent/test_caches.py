"""Idle spares fill their nodes' caches, so that a replacement downloads and compiles nothing."""

import dataclasses
import io
import shutil

import pytest
import torch

from tests.support.waiting import wait_until
from tests.transparent.harness import (
    Call,
    JobDescription,
    Kill,
    assert_equivalent,
    run_baseline,
    run_protected,
)
from tests.transparent.harness.drills import Drills, drill_results

SPARE_NODES = ("node2", "node3")


def entries(cache):
    files = (path for path in cache.rglob("*") if path.is_file() and path.suffix not in (".lock", ".pyc"))
    return {str(path.relative_to(cache)): path.stat().st_mtime_ns for path in files}


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("sandbox", "arguments", "expected"),
    [
        pytest.param("auto", [], ["weights.pt", "fxgraph/"], id="graphs"),
        pytest.param("auto", ["full"], [".arrow", ".so"], id="kernels with hooks", marks=pytest.mark.slow),
        pytest.param(
            "redirect", ["full"], [".arrow", ".so"], id="kernels and datasets", marks=pytest.mark.slow
        ),
    ],
)
def test_a_replacement_adds_nothing_to_the_caches_of_a_spare_node(tmp_path, sandbox, arguments, expected):
    torch.save({"weight": torch.eye(4)}, weights := io.BytesIO())
    homes, before = tmp_path / "homes", {}
    for node in ("launcher", *SPARE_NODES):
        (homes / node).mkdir(parents=True)
    for node in ("node0", "node1"):  # the ranks reuse what the baseline has compiled
        (homes / node).symlink_to("launcher")
    caches = {
        name: f"{homes}/{{node}}/{name}" for name in ("TORCH_HOME", "HF_HOME", "TORCHINDUCTOR_CACHE_DIR")
    }
    job = JobDescription(
        "cached.py",
        arguments,
        environment={**caches, "KEEPSTEP_SANDBOX": sandbox, "TORCHINDUCTOR_COMPILE_THREADS": "1"},
        inputs={"weights.pt": weights.getvalue(), "lines.txt": b"a\nb\n"},
        timeout_s=600,
    )
    baseline = run_baseline(tmp_path / "baseline", job)

    def list_caches(run_dir):
        before.update({node: entries(homes / node) for node in SPARE_NODES})

    plan = [Drills(count=3), Call(0, list_caches, pace_s=60), Kill(node=True)]
    outcome = run_protected(tmp_path, dataclasses.replace(job, nodes=2, spares=2), plan)

    assert_equivalent(baseline, outcome)
    assert drill_results(outcome.run_dir, ("caches",)), outcome.describe()
    for node in SPARE_NODES:
        assert all(any(part in name for name in before[node]) for part in expected), before
        assert entries(homes / node) == before[node]


@pytest.mark.timeout(900)
def test_spare_compiles_again_after_a_cleanup_has_removed_its_prepared_header(tmp_path):
    torch.save({"weight": torch.eye(4)}, weights := io.BytesIO())
    temporary = tmp_path / "tmp"
    temporary.mkdir()
    job = JobDescription(
        "cached.py",
        ["header"],
        preload=None,
        options=["--drill-interval", "0"],
        unverified="drills are turned off",
        environment={
            "TMPDIR": str(temporary),
            "TORCHINDUCTOR_CACHE_DIR": str(temporary / "torchinductor_kernels"),
            "TORCHINDUCTOR_COMPILE_THREADS": "1",
            "TORCH_HOME": str(tmp_path / "torch"),
        },
        inputs={"weights.pt": weights.getvalue()},
        timeout_s=600,
    )
    baseline = run_baseline(tmp_path / "baseline", job)

    def clean_up(run_dir):
        log = run_dir / "logs" / "worker-2.stderr"
        wait_until(lambda: "has loaded Inductor" in log.read_text(), 180, "the spare", ignoring=(OSError,))
        assert list(temporary.glob("torchinductor_*/precompiled_headers/*.h"))
        for cache in temporary.glob("torchinductor_*"):
            shutil.rmtree(cache)

    outcome = run_protected(tmp_path, job, [Call(2, clean_up, pace_s=60), Kill()])

    assert_equivalent(baseline, outcome)
    # A second worker would hide that the spare has failed.
    assert "CppCompileError" not in (outcome.run_dir / "logs" / "worker-2.stderr").read_text()
