"""The jobs of `make test-gpu`, and the comparison for faults that the harness does not cause itself."""

from __future__ import annotations

import dataclasses
import json
from pathlib import Path
from typing import Any

from tests.cuda import hardware
from tests.transparent.harness import EXIT, JobDescription, Outcome

SCRIPTS = Path(__file__).parent / "scripts"
# The stub computes on a few cores, which other jobs share.
TIMEOUT_S = 400 if hardware.uses_stub() else 150
PRELOAD = ("torch.distributed.fsdp",)


def own_loop(arguments: str = "", **options: Any) -> JobDescription:
    defaults = {"preload": PRELOAD, "timeout_s": TIMEOUT_S}
    return JobDescription(SCRIPTS / "own_loop.py", arguments.split(), **defaults | options)


def with_faults(job: JobDescription, *faults: str) -> JobDescription:
    """Return a job whose workers inject `faults` themselves."""
    return dataclasses.replace(job, environment={**job.environment, "KEEPSTEP_FAULTS": json.dumps(faults)})


def final_weights(outcome: Outcome) -> list[list[str]]:
    """Return each rank's last digest. A worker that has failed with an exception has left an earlier one."""
    return [outcome.weights(rank, EXIT)[-1:] for rank in range(outcome.job.ranks)]


def assert_ends_like(baseline: Outcome, outcome: Outcome, *, incidents: int) -> None:
    """Assert that a job has the baseline's final weights, after this many incidents that lost no step."""
    assert outcome.exit_code == 0 and not outcome.pending, outcome.describe()
    assert all(final_weights(baseline)), baseline.describe()
    assert final_weights(outcome) == final_weights(baseline), outcome.describe()
    assert [incident["steps_lost"] for incident in outcome.incidents] == [0] * incidents, outcome.describe()
    assert all(incident["resolution"] != "rollback" for incident in outcome.incidents), outcome.describe()
