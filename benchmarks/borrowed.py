"""What a fill job costs a recovery: from the loss of a node, and from the eviction, to the next new step on its slot.

Two ranks on a node each, and a third node with one slot. In one kind of run a hot spare is parked there, in
another beside a fill job, in the third there is only the fill job and a worker must be started. The fill job ends
as soon as it is told to. Each run loses the second node once, at a moment that no step decides, and is compared,
bit for bit, with an undisturbed one.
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

from common import Options, conclude, start, table
from permit import permit_steps

from keepstep.client.job import request
from keepstep.client.step_reports import Reports, compare, kill_to_next_new_step_s
from keepstep.ledger.store import LedgerReader
from keepstep.tools.local_job import JobFailed, LaunchedJob
from tests.support.cluster import Cluster

JOB = Path(__file__).resolve().parent / "recovery_job.py"
STEPS, HELD, HARMED = 400, 20, 40
LIMIT_S = 120.0
ENVIRONMENT = {"KEEPSTEP_FINGERPRINT": "1", "KEEPSTEP_FILL_GRACE": "5"}
FILL = "import time\nwhile True: time.sleep(1)"


@dataclass(slots=True, kw_only=True)
class Kind:
    """One kind of run, and what its runs came to. Both times end with the next new step of the lost rank."""

    name: str
    figure: str
    spares: int
    fill: bool
    new_step_s: list[float] = field(default_factory=list)  # from the loss of the node
    evicted_s: list[float] = field(default_factory=list)  # from the order to leave
    identical: int = 0
    lost: int = 0


def kinds() -> list[Kind]:
    return [
        Kind(name="a hot spare", figure="hot_s", spares=1, fill=False),
        Kind(name="a hot spare beside a fill job", figure="hot_borrowed_s", spares=1, fill=True),
        Kind(name="a fill job, no spare", figure="started_borrowed_s", spares=0, fill=True),
    ]


def words(*more: str) -> list[str]:
    return ["--parallel", "ddp", "--steps", str(STEPS), *more]


def undisturbed(folder: Path) -> Reports:
    with LaunchedJob(
        JOB, words(), ranks=2, spares=0, run_dir=folder / "calm", environment=ENVIRONMENT
    ) as job:
        if job.wait_for_exit(timeout_s=LIMIT_S) != 0:
            raise JobFailed(f"the undisturbed run failed:\n{job.last_output()}")
        job.reader.poll()
        return job.reader.reports


def measure(kind: Kind, folder: Path, calm: Reports) -> None:
    folder.mkdir()
    permit = folder / "permit"
    permit_steps(permit, HELD)
    script = [str(JOB), *words("--permit", str(permit), *(("--hot", "1000") if kind.spares else ()))]
    with Cluster(
        folder, script, nodes=2, ranks_per_node=1, spares=kind.spares, environment=ENVIRONMENT
    ) as job:
        for name in ("node0", "node1"):
            job.add(name, slots=1)
        job.add("spare0", slots=1, spare=True)
        if kind.spares:
            job.wait_for_spares(["hot"], LIMIT_S)
        job.wait_for_step(HELD - 1, LIMIT_S)
        if kind.fill:
            body = {"command": [sys.executable, "-c", FILL], "directory": str(folder)}
            request(job.run, "/api/fill", body)
            job.wait_until(lambda: _runs(job), LIMIT_S, "the fill job")
        permit_steps(permit, STEPS)
        job.wait_for_step(HARMED, LIMIT_S)
        killed_s = job.nodes["node1"].kill()
        if job.wait_for_exit(LIMIT_S) != 0:
            raise JobFailed(f"{kind.name}: the job failed:\n{job.last_output()}")
        reports = job.reports()
        took_s = kill_to_next_new_step_s(reports, 1, killed_s)
        if took_s is None:
            raise JobFailed(f"{kind.name}: no new step of rank 1")
        kind.new_step_s.append(took_s)
        if kind.fill:
            kind.evicted_s.append(killed_s + took_s - _told_to_leave_s(job))
        kind.identical += compare(calm, reports).identical
        kind.lost += sum(int(incident["steps_lost"]) for incident in job.ledger("incident_closed"))


def _runs(job: Cluster) -> bool:
    with contextlib.suppress(OSError, ValueError):
        fills: Sequence[dict[str, Any]] = job.status().get("fill", [])
        return any(one["stage"] == "running" for one in fills)
    return False


def _told_to_leave_s(job: Cluster) -> float:
    """When the controller wrote down that the fill job must leave (unix time)."""
    with LedgerReader(job.run.ledger) as ledger:
        notes = [(entry.time_s, entry.value()) for entry in ledger.entries() if entry.kind == "note"]
    return next(
        time_s for time_s, note in notes if (note.get("about"), note.get("stage")) == ("fill", "leaving")
    )


def main(chosen: Options) -> None:
    measured = kinds()[1:2] if chosen.quick else kinds()
    with tempfile.TemporaryDirectory(prefix="keepstep-borrowed-") as name:
        folder = Path(name)
        calm = undisturbed(folder)
        for run in range(1 if chosen.quick else 3):
            for kind in measured:  # by turns: what else the machine does meets all of them
                measure(kind, folder / f"{kind.figure}-{run}", calm)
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
    heads = ("on the third node", "runs", "node lost to new step s", "at most s", "eviction to new step s")
    print(table(heads, rows))
    figures: dict[str, float] = {kind.figure: median(kind.new_step_s) for kind in measured}
    figures |= {f"evicted_{kind.figure}": median(kind.evicted_s) for kind in measured if kind.fill}
    figures |= {
        "runs": sum(len(kind.new_step_s) for kind in measured),
        "identical_runs": sum(kind.identical for kind in measured),
        "committed_steps_lost": sum(kind.lost for kind in measured),
    }
    print(
        f"\n{figures['identical_runs']:.0f} of {figures['runs']:.0f} equal the undisturbed run bit for bit; "
        f"steps lost {figures['committed_steps_lost']:.0f}"
    )
    conclude(chosen, figures, packages=("psutil",))


if __name__ == "__main__":
    start(main, __doc__)
