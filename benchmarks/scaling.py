"""Time of `keepstep simulate` and `keepstep guarantee report` at ten times the input.

Both run as real commands, so Python's startup is included. Times are CPU seconds, the least of a few runs. The
trace has the published Llama 3 causes and rate and is ten times as long. The ledger is written by the real
controller in virtual time, with three policy notes per incident. `support/report_memory.py` adds the peak memory of
`keepstep report`.
"""

from __future__ import annotations

import json
import resource
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1]))  # the repository root

from benchmarks.support.common import Options, start, table, write_results
from benchmarks.support.report_memory import report_memory
from keepstep.core.actions import Action, Persist
from keepstep.core.events import SignalSeen, StopRequested
from keepstep.ledger.store import Ledger
from keepstep.sim.fleet import FleetConfig, FleetSimulation
from keepstep.sim.rates import CAUSES

SEED = 1
FACTOR = 10
GPUS, FAILURES, FAILURES_PER_H = 64, 419, 419 / (54 * 24)
INCIDENTS, NOTES_PER_INCIDENT, INCIDENT_INTERVAL_S = 500, 3, 3600.0
LEDGER_START_S = 1_704_067_200  # 2024-01-01
LIMIT_S = 600.0
QUICK_RANKS = 16


@dataclass(frozen=True, slots=True, kw_only=True)
class Subject:
    """A command to time.

    Attributes:
        size: The number of failures in the smaller input.
        prepare: Writes an input of a given size into a folder, and returns the command's arguments.
        counted: Returns the number of failures in the command's JSON output.
    """

    name: str
    size: int
    prepare: Callable[[Path, int], list[str]]
    counted: Callable[[Any], int]


def prepare_trace(folder: Path, failures: int) -> list[str]:
    rng, time_h, lines = Random(SEED), 0.0, ["time_h,kind,cause,rank"]
    for cause, kind, _ in rng.choices(CAUSES, [count for _, _, count in CAUSES], k=failures):
        time_h += rng.expovariate(FAILURES_PER_H)
        lines.append(f"{time_h:.4f},{kind},{cause},{rng.randrange(GPUS)}")
    path = folder / "trace.csv"
    path.write_text("\n".join(lines) + "\n")
    return ["simulate", str(path), "--gpus", str(GPUS), "--json"]


class RecordedJob(FleetSimulation):
    """A small job in which health warnings alternate with crashes. `entries` is its ledger, with times."""

    def __init__(self, incidents: int) -> None:
        super().__init__(FleetConfig(ranks=6, spares=2, replicas=2, seed=SEED))
        self.entries: list[tuple[float, Persist]] = []
        self._join(self.month.slots)
        self._settle()
        for _ in range(incidents):
            self._event_queue.after(INCIDENT_INTERVAL_S, self._advance_steps)
            self._settle()
            self._warn_and_crash()
            self._settle()
        self._dispatch(StopRequested(signal="SIGTERM"))
        self._settle()

    def _settle(self) -> None:
        while self._event_queue.run_next():
            pass

    def _warn_and_crash(self) -> None:
        for slot in range(NOTES_PER_INCIDENT):
            self._dispatch(SignalSeen(node="node0", slot=slot, source="report", kind="fan", severity="warn"))
        assert self._generation is not None
        self._inject("process", "software", self._rng.choice(self._generation.ranks), self._generation)

    def _execute(self, actions: Sequence[Action]) -> None:
        self.entries += [(self._event_queue.now_s, one) for one in actions if isinstance(one, Persist)]
        super()._execute(actions)


def prepare_ledger(folder: Path, incidents: int) -> list[str]:
    entries = RecordedJob(incidents).entries
    notes = sum(entry.body.get("about") == "policy" for _, entry in entries)
    if notes != NOTES_PER_INCIDENT * incidents:
        raise RuntimeError(f"the ledger of {incidents} incidents has {notes} policy notes")
    times_ns = (int((LEDGER_START_S + time_s) * 1e9) for time_s, _ in entries)
    path = folder / "ledger.sqlite"
    with Ledger(path, clock_ns=times_ns.__next__) as ledger:
        ledger.append_all((entry.kind, entry.body) for _, entry in entries)
    return ["guarantee", "report", str(path), "--json"]


SUBJECTS = (
    Subject(name="simulate", size=FAILURES, prepare=prepare_trace, counted=lambda out: len(out["failures"])),
    Subject(
        name="report", size=INCIDENTS, prepare=prepare_ledger, counted=lambda out: out["total"]["failures"]
    ),
)


def children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def measure(subject: Subject, size: int, runs: int) -> float:
    """Return the least CPU time. Raise RuntimeError if the command fails or leaves out part of its input."""
    times_s = []
    with tempfile.TemporaryDirectory(prefix="keepstep-scaling-") as folder:
        command = [sys.executable, "-m", "keepstep", *subject.prepare(Path(folder), size)]
        for _ in range(runs):
            before_s = children_cpu_s()
            done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S, check=False)
            times_s.append(children_cpu_s() - before_s)
            if done.returncode:
                raise RuntimeError(f"{subject.name} exited with code {done.returncode}:\n{done.stderr}")
            if (counted := subject.counted(json.loads(done.stdout))) != size:
                raise RuntimeError(f"{subject.name} counted {counted} of {size} failures")
    return min(times_s)


def main(options: Options) -> None:
    runs = 1 if options.quick else 3
    # First, because a child's peak memory is at least that of this process. The peak does not depend on the ranks.
    figures = report_memory(QUICK_RANKS) if options.quick else report_memory()
    print(table(("figure", "value"), list(figures.items())))
    rows = []
    for subject in SUBJECTS:
        small_s, large_s = (measure(subject, size, runs) for size in (subject.size, FACTOR * subject.size))
        name, ratio = subject.name, large_s / small_s
        figures |= {f"{name}_s": small_s, f"{name}_10x_s": large_s, f"{name}_ratio": ratio}
        rows.append((name, subject.size, small_s, large_s, ratio))
    print(table(("command", "failures", "CPU s", "CPU s at 10x", "ratio"), rows))
    write_results(options, figures, {"inputs": SEED})


if __name__ == "__main__":
    start(main, __doc__)
