"""Scripts that use their tensors between updates recover exactly, and `prove` and `replicas` work on them."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from pathlib import Path

from keepstep.client.job import status_of
from keepstep.dashboard.charts import charts
from keepstep.ledger.incidents import read_incidents
from keepstep.ledger.rundir import RunDirectory
from tests.support.run_stats import compute_stats
from tests.support.step_reports import read_reports
from tests.transparent.harness import JobDescription, Kill, check, run_protected

INEXACT = "is not verified as bit-exact"
SMALL_SCRIPT = Path(__file__).parent / "scripts" / "small.py"


def test_written_weights_and_read_gradients_survive_kills(tmp_path: Path) -> None:
    kills = [
        Kill(3, ranks=(1,), at="swapped"),  # the first swap, which nothing has announced
        Kill(9, ranks=(0,)),
        Kill(12, ranks=(0,), at="swapped"),
        Kill(17, ranks=(1,), at="reset"),
        Kill(20, ranks=(1,), at="loaded"),
    ]
    assert INEXACT not in check(tmp_path, JobDescription("weight_writes.py"), kills).console

    # The dashboard and `keepstep report` chart an unmodified script too.
    run = RunDirectory(tmp_path / "protected" / "run")
    stats = compute_stats(status_of(run), read_incidents(run.path), read_reports(run.path), time.time())
    assert [chart.title for chart in charts(stats)] == ["Loss", "Step time", "Goodput"]
    assert stats.lost_to_incidents_s > 0


def test_several_optimizers_survive_kills(tmp_path: Path) -> None:
    kills = [Kill(4, at="between"), Kill(9, ranks=(0,), at="critic"), Kill(14, ranks=(0,), at="probed")]
    assert INEXACT not in check(tmp_path, JobDescription("several_optimizers.py"), kills).console


def test_corrupted_replica_is_outvoted_and_rebuilt(tmp_path: Path) -> None:
    outcome = run_protected(
        tmp_path, JobDescription("corrupted.py", ranks=3, options=["--replica-check-steps", "4"])
    )
    assert outcome.exit_code == 0, outcome.describe()
    [incident] = outcome.incidents
    assert incident["resolution"] == "rebuilt" and "optimizer0/params/weight" in incident["reason"]


def keepstep(folder: Path, *words: str | Path) -> dict:
    command = [sys.executable, "-m", "keepstep", *map(str, words)]
    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=280)
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout)


def test_prove_injects_faults_into_an_unmodified_script(tmp_path: Path) -> None:
    faults = ["rank=1,step=3,at=backward", "rank=0,step=7,at=update"]
    options = [word for fault in faults for word in ("--kill", fault)]
    proof = keepstep(tmp_path, "prove", "--json", "--ranks", "2", *options, SMALL_SCRIPT)
    assert (proof["identical"], proof["steps"], len(proof["incidents"])) == (True, 14, 2)
    assert proof["equals_torchrun"]


def test_replicas_describes_an_unmodified_script(tmp_path: Path) -> None:
    table = keepstep(tmp_path, "replicas", "--json", "--ranks", "2", SMALL_SCRIPT)
    assert [shard["copies"] for shard in table["shards"]] == [2]
    checks = {part["part"]: part["check"] for part in table["parts"]}
    assert checks["parameters"] == checks["optimizer state"] == "verified"
