"""Effect of a backfill job on recovery time.

Two ranks run on one node each, and a third node has one slot. That slot holds a hot spare, a hot spare and a
backfill job, or only a backfill job, in which case a worker must be started. The backfill job exits as soon
as it is preempted. Each run kills the second node once, at an arbitrary point in a step, and is compared bit
for bit with a baseline run.
"""

from __future__ import annotations

import contextlib
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1]))  # the repository root

from benchmarks.support.common import Options, start, table, write_results
from benchmarks.support.permit import permit_steps
from keepstep.client.job import request
from keepstep.client.step_reports import RunReports, compare, kill_to_next_new_step_s
from keepstep.ledger.store import LedgerReader
from keepstep.tools.local_job import JobFailed, LaunchedJob
from tests.support.cluster import Cluster

JOB = Path(__file__).resolve().parent / "workloads" / "recovery_job.py"
STEPS, PAUSE_STEP, KILL_STEP = 400, 20, 40
LIMIT_S = 120.0
ENVIRONMENT = {"KEEPSTEP_FINGERPRINT": "1"}
BACKFILL = "import time\nwhile True: time.sleep(1)"


@dataclass(slots=True, kw_only=True)
class Scenario:
    """One configuration and its results. Both times end at the lost rank's next new step."""

    name: str
    figure: str
    spares: int
    fill: bool
    new_step_s: list[float] = field(default_factory=list)  # from the loss of the node
    evicted_s: list[float] = field(default_factory=list)  # from the preemption
    identical: int = 0
    lost: int = 0


def scenarios() -> list[Scenario]:
    return [
        Scenario(name="a hot spare", figure="hot_s", spares=1, fill=False),
        Scenario(name="a hot spare and a backfill job", figure="hot_borrowed_s", spares=1, fill=True),
        Scenario(name="a backfill job, no spare", figure="started_borrowed_s", spares=0, fill=True),
    ]


def arguments(*more: str) -> list[str]:
    return ["--parallel", "ddp", "--steps", str(STEPS), *more]


def run_baseline(folder: Path) -> RunReports:
    with LaunchedJob(
        JOB, arguments(), ranks=2, spares=0, run_dir=folder / "baseline", environment=ENVIRONMENT
    ) as job:
        if job.wait_for_exit(timeout_s=LIMIT_S) != 0:
            raise JobFailed(f"the baseline run failed:\n{job.last_output()}")
        job.reader.poll()
        return job.reader.reports


def measure(kind: Scenario, folder: Path, baseline: RunReports) -> None:
    folder.mkdir()
    permit = folder / "permit"
    permit_steps(permit, PAUSE_STEP)
    script = [str(JOB), *arguments("--permit", str(permit), *(("--hot", "1000") if kind.spares else ()))]
    with Cluster(
        folder, script, nodes=2, ranks_per_node=1, spares=kind.spares, environment=ENVIRONMENT
    ) as job:
        for name in ("node0", "node1"):
            job.add(name, slots=1)
        job.add("spare0", slots=1, spare=True)
        if kind.spares:
            job.wait_for_spares(["hot"], LIMIT_S)
        job.wait_for_step(PAUSE_STEP - 1, LIMIT_S)
        if kind.fill:
            body = {"command": [sys.executable, "-c", BACKFILL], "directory": str(folder)}
            request(job.run, "/api/fill", body)
            job.wait_until(lambda: _backfill_is_running(job), LIMIT_S, "the backfill job")
        permit_steps(permit, STEPS)
        job.wait_for_step(KILL_STEP, LIMIT_S)
        killed_s = job.nodes["node1"].kill()
        if job.wait_for_exit(LIMIT_S) != 0:
            raise JobFailed(f"{kind.name}: the job failed:\n{job.last_output()}")
        reports = job.reports()
        took_s = kill_to_next_new_step_s(reports, 1, killed_s)
        if took_s is None:
            raise JobFailed(f"{kind.name}: rank 1 completed no new step")
        kind.new_step_s.append(took_s)
        if kind.fill:
            kind.evicted_s.append(killed_s + took_s - _preempted_s(job))
        kind.identical += compare(baseline, reports).identical
        kind.lost += sum(int(incident["steps_lost"]) for incident in job.ledger("incident_closed"))


def _backfill_is_running(job: Cluster) -> bool:
    with contextlib.suppress(OSError, ValueError):
        fills: Sequence[dict[str, Any]] = job.status().get("fill", [])
        return any(one["stage"] == "running" for one in fills)
    return False


def _preempted_s(job: Cluster) -> float:
    """Return the Unix time at which the controller recorded the preemption."""
    with LedgerReader(job.run.ledger) as ledger:
        notes = [(entry.time_s, entry.value()) for entry in ledger.entries() if entry.kind == "note"]
    return next(
        time_s for time_s, note in notes if (note.get("about"), note.get("stage")) == ("fill", "leaving")
    )


def main(options: Options) -> None:
    measured = scenarios()[1:2] if options.quick else scenarios()
    with tempfile.TemporaryDirectory(prefix="keepstep-borrowed-") as name:
        folder = Path(name)
        baseline = run_baseline(folder)
        for run in range(1 if options.quick else 3):
            for kind in measured:  # interleaved, so that background load affects all equally
                measure(kind, folder / f"{kind.figure}-{run}", baseline)
    rows = [
        (
            kind.name,
            len(kind.new_step_s),
            median(kind.new_step_s),
            max(kind.new_step_s),
            median(kind.evicted_s) if kind.fill else "-",
        )
        for kind in measured
    ]
    heads = ("on the third node", "runs", "node lost to new step s", "max s", "eviction to new step s")
    print(table(heads, rows))
    figures: dict[str, float] = {kind.figure: median(kind.new_step_s) for kind in measured}
    figures |= {f"evicted_{kind.figure}": median(kind.evicted_s) for kind in measured if kind.fill}
    figures |= {
        "runs": sum(len(kind.new_step_s) for kind in measured),
        "identical_runs": sum(kind.identical for kind in measured),
        "committed_steps_lost": sum(kind.lost for kind in measured),
    }
    print(
        f"\n{figures['identical_runs']:.0f} of {figures['runs']:.0f} runs match the baseline bit for "
        f"bit; steps lost {figures['committed_steps_lost']:.0f}"
    )
    write_results(options, figures, packages=("psutil",))


if __name__ == "__main__":
    start(main, __doc__)
