"""Run the scripts of both modes with kills, and compare them with torchrun."""

from __future__ import annotations

import json
from pathlib import Path

from tests.transparent.harness import JobDescription, Kill, check, run_baseline, run_protected
from tests.transparent.harness.drills import Drills

SCRIPTS = Path(__file__).parent / "scripts"
MODES = ("transparent", "model_aware")


def describe(mode, layout="ddp", backend="gloo", **options):
    ranks = 3 if layout == "sends" else 2
    return JobDescription(SCRIPTS / f"{mode}.py", [layout, backend], ranks=ranks, **options)


def assert_recovers(folder, mode, layout, backend, **variables):
    """Kill rank 1 and then rank 0, and assert exact recoveries that end with torchrun's weights."""
    if mode == "transparent":
        job = describe(mode, layout, backend, environment=variables)
        outcome = check(folder, job, [Drills(step=4), Kill(20), Kill(25, ranks=(0,))])
    else:
        faults = json.dumps(["rank=1,step=5,at=backward", "rank=0,step=12,at=after_gate"])
        job = describe(mode, layout, backend, environment={**variables, "KEEPSTEP_FAULTS": faults})
        baseline = run_baseline(folder / "baseline", job)
        outcome = run_protected(folder / "protected", job)
        assert outcome.exit_code == 0 and outcome.files() == baseline.files(), outcome.describe()
    results = [(incident["steps_lost"], incident["bit_exact"]) for incident in outcome.incidents]
    assert results == [(0, True)] * 2, outcome.describe()
