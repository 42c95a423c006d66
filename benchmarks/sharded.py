"""Fully sharded training without a replica: lost steps, step time and the memory of the mirrors.

A GPT trains under FSDP2 with 2 ranks on 2 nodes. For the step time, three jobs take turns: plain FSDP2, the same
with `dcp.async_save` at every step, and Keepstep with default flags. The first step of a turn is not timed, because
background work has finished during the pause. All threads use SCHED_BATCH.

Two more jobs, with a hot spare on a third node, lose workers and whole nodes at random points of a step. Every
Keepstep job is compared with plain FSDP2: each rank's loss at each step, and its final shard.

A last job, in transparent mode, counts what the mirrors of DeepSpeed's ZeRO-2 receive. The rates of a large shard
come from `support/mirror_rates.py` and `support/local_fetch.py`, and the step on a slow link from `support/slow_link.py`.
"""

from __future__ import annotations

import contextlib
import json
import os
import random
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from statistics import mean, median
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1]))  # the repository root

from benchmarks.support.common import ROOT, Options, schedule_equally, start, table, write_results
from benchmarks.support.local_fetch import local_fetch
from benchmarks.support.mirror_rates import mirror_rates
from benchmarks.support.permit import permit_steps
from benchmarks.support.prefork import prefork_servers
from benchmarks.support.slow_link import slow_link
from keepstep.client.step_reports import kill_to_next_new_step_s, recomputation
from keepstep.tools.local_job import JobFailed
from tests.support.cluster import Cluster, Node, Process

JOB = Path(__file__).resolve().parent / "workloads" / "sharded_job.py"
STACKS = "build/stacks/site-packages"
ZERO_WIDTH, QUICK_ZERO_WIDTH = 3072, 1024
RANKS = 2
SETTLED = 4  # steps before the first timed step or fault
TURN = 7  # steps; the timed ones cover a whole period of the rolling snapshot
BURST = 2  # steps per fault
LIMIT_S = 300.0
SEED = 1
PEAK_METRIC = "keepstep_agent_mirror_peak_bytes{"


@dataclass(frozen=True, slots=True)
class Size:
    """The workload. `faults` is the number of kills, and also that of node losses."""

    model: dict[str, int]
    turns: int
    faults: int

    @property
    def steps(self) -> int:
        return SETTLED + max(self.turns * TURN, self.faults * BURST) + 1


FULL = Size(
    {"vocabulary": 3072, "context": 256, "sequences": 4, "width": 512, "layers": 4}, turns=3, faults=10
)
QUICK = Size({"vocabulary": 512, "context": 64, "sequences": 2, "width": 128, "layers": 2}, turns=1, faults=1)


class Job:
    """The files through which a job is paced and observed. `failure` describes a job that has exited too early."""

    def __init__(self, folder: Path, system: str, size: Size) -> None:
        folder.mkdir()
        self.folder, self.size = folder, size
        self.failure: Callable[[], str] = lambda: ""
        self.permit(SETTLED)
        options = {"system": system, "folder": folder, "steps": size.steps, **size.model}
        self.script = [str(JOB), *(f"--{name}={value}" for name, value in options.items())]

    def permit(self, steps: int) -> None:
        permit_steps(self.folder / "permit", steps)

    def lines(self, rank: int, field: str) -> list[dict[str, Any]]:
        path = self.folder / f"rank{rank}.jsonl"
        complete = path.read_text().split("\n")[:-1] if path.exists() else []
        return [line for line in map(json.loads, complete) if field in line]

    def wait_for(self, field: str, step: int | None = None) -> None:
        """Wait until every rank has written a line with `field`, for `step` if given."""
        deadline_s = time.monotonic() + LIMIT_S
        while True:
            failure = self.failure()
            if all(
                any(step in (None, one.get("step")) for one in self.lines(r, field)) for r in range(RANKS)
            ):
                return
            if failure or time.monotonic() > deadline_s:
                raise JobFailed(f"{self.folder.name} did not reach {field} (step {step}):\n{failure}")
            time.sleep(0.1)

    def train_to(self, step: int) -> None:
        self.permit(step)
        self.wait_for("waiting", step)

    def finish(self) -> None:
        self.permit(self.size.steps)
        self.wait_for("digest")

    def step_s(self) -> float:
        """Return the mean time of the timed steps."""
        reached_s = {line["step"]: line["reached_s"] for line in self.lines(0, "reached_s")}
        firsts = range(SETTLED, SETTLED + self.size.turns * TURN, TURN)
        return mean((reached_s[first + TURN] - reached_s[first + 1]) / (TURN - 1) for first in firsts)

    def results(self) -> list[tuple[dict[int, str], str]]:
        """Return each rank's losses and final digest. The last attempt at a step counts."""
        return [
            (
                {one["step"]: one["loss"] for one in self.lines(rank, "loss")},
                self.lines(rank, "digest")[-1]["digest"],
            )
            for rank in range(RANKS)
        ]


class Protected(Job):
    """A job under Keepstep, with one agent per node."""

    cluster: Cluster

    def __init__(self, folder: Path, size: Size) -> None:
        super().__init__(folder, "keepstep", size)
        self.peak_bytes = 0
        self._metrics: dict[str, str] = {}

    @contextlib.contextmanager
    def running(self, spares: int) -> Iterator[Protected]:
        with Cluster(self.folder, self.script, nodes=RANKS, ranks_per_node=1, spares=spares) as self.cluster:
            self.failure = lambda: (
                "" if self.cluster.controller.exit_code is None else self.cluster.last_output()
            )
            for number in range(RANKS + spares):
                self.start_node(
                    self.cluster.add(f"node{number}", slots=1, spare=number >= RANKS, start=False)
                )
            yield self

    def start_node(self, node: Node) -> None:
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        self._metrics[node.name] = f"http://127.0.0.1:{port}/metrics"
        node.start("--metrics-port", str(port), "--metrics-bind", "127.0.0.1", "--open-metrics")

    def measure_memory(self) -> None:
        """Update `peak_bytes`, the most that any agent has held for one rank."""
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        for url in self._metrics.values():
            with opener.open(url, timeout=LIMIT_S) as response:
                for line in response.read().decode().splitlines():
                    if line.startswith(PEAK_METRIC):
                        self.peak_bytes = max(self.peak_bytes, int(float(line.split()[-1])))

    def finish(self) -> None:
        self.train_to(self.size.steps - 1)
        self.measure_memory()
        super().finish()
        if code := self.cluster.wait_for_exit(LIMIT_S):
            raise JobFailed(f"{self.folder.name} exited with code {code}:\n{self.cluster.last_output()}")

    def steps_lost(self) -> int:
        """Return the worse count of the step reports and the ledger."""
        lines = (line for lines in self.cluster.reports().lines.values() for line in lines)
        recorded = sum(int(incident["steps_lost"]) for incident in self.cluster.ledger("incident_closed"))
        return max(recomputation(lines).committed_steps_lost, recorded)


@contextlib.contextmanager
def unprotected(folder: Path, system: str, size: Size) -> Iterator[Job]:
    """Start a job under torchrun."""
    job = Job(folder, system, size)
    launcher = ("torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1", "--nproc-per-node")
    process = Process([sys.executable, "-m", *launcher, str(RANKS), *job.script], folder, system, os.environ)
    job.failure = lambda: "" if process.exit_code is None else process.output[-4000:] or "it exited"
    try:
        yield job
    finally:
        process.end()


def time_steps(folder: Path, size: Size) -> tuple[Job, Job, Protected]:
    """Run the three systems in turns, to the end."""
    with (
        unprotected(folder / "plain", "plain", size) as plain,
        unprotected(folder / "async_save", "async_save", size) as saving,
        Protected(folder / "keepstep", size).running(spares=0) as protected,
    ):
        jobs = plain, saving, protected
        for turn in range(size.turns + 1):
            for job in jobs:
                job.train_to(SETTLED + turn * TURN)
        plain.finish()
        protected.finish()
    return jobs


def inject_faults(job: Protected, choice: random.Random, step_s: float, *, whole_node: bool) -> list[float]:
    """Fail a random rank in each burst, and return the times until its next new step."""
    cluster, times_s = job.cluster, []
    for begin in range(SETTLED, SETTLED + job.size.faults * BURST, BURST):
        job.train_to(begin)
        cluster.wait_for_spares(["hot"], LIMIT_S)
        job.measure_memory()
        rank = choice.randrange(RANKS)
        row = next(row for row in cluster.status()["workers"] if row["rank"] == rank)
        node = cluster.nodes[row["node"]]
        victims = node.processes() if whole_node else [node.workers()[row["worker"]]]
        job.permit(begin + BURST - 1)
        time.sleep(choice.random() * (BURST - 1) * step_s)
        killed_s = node.kill(victims)
        job.train_to(begin + BURST)
        if (took_s := kill_to_next_new_step_s(cluster.reports(), rank, killed_s)) is not None:
            times_s.append(took_s)
        if whole_node:
            job.start_node(node)
            cluster.wait_for_spares(["hot"], LIMIT_S)
    job.finish()
    if (incidents := len(cluster.ledger("incident_closed"))) < job.size.faults:
        raise JobFailed(f"{job.size.faults} faults, but {incidents} incidents:\n{cluster.last_output()}")
    return times_s


def zero_traffic_ratio(folder: Path, width: int) -> float:
    """Return the most that a ZeRO-2 rank sends to its mirror per step, relative to its float32 gradient shard."""
    if not (ROOT / STACKS / ".installed").exists():
        subprocess.run(["make", "-sC", str(ROOT), f"{STACKS}/.installed"], check=True)
    folder.mkdir()
    command = [sys.executable, "-m", "keepstep", "run", "--nproc-per-node", str(RANKS)]
    environment = os.environ | {"DS_ACCELERATOR": "cpu", "PYTHONPATH": f"{ROOT / STACKS}:{ROOT}"}
    process = Process([*command, str(JOB.with_name("zero_job.py")), str(width)], folder, "zero", environment)
    deadline_s = time.monotonic() + LIMIT_S
    try:
        while process.exit_code is None and time.monotonic() < deadline_s:
            time.sleep(0.1)
        if process.exit_code != 0:
            raise JobFailed(f"the ZeRO job did not finish:\n{process.output[-4000:]}")
    finally:
        process.end()
    ranks = (json.loads((folder / f"traffic-{rank}.json").read_text()) for rank in range(RANKS))
    return max(rank["step_bytes"] / rank["gradient_bytes"] for rank in ranks)


def main(options: Options) -> None:
    schedule_equally()
    os.environ["OMP_NUM_THREADS"] = "1"
    size, choice = QUICK if options.quick else FULL, random.Random(SEED)
    with (
        tempfile.TemporaryDirectory() as name,
        prefork_servers() if options.quick else contextlib.nullcontext(),
    ):
        folder = Path(name)
        plain, saving, protected = time_steps(folder, size)
        shard = plain.lines(0, "digest")[-1]
        figures = {
            "parameters": shard["parameters"],
            "step_s": plain.step_s(),
            "step_ratio": protected.step_s() / plain.step_s(),
            "async_save_ratio": saving.step_s() / plain.step_s(),
        }
        runs = [protected]
        for fault in ("kill", "node_loss"):
            print(f"injecting {size.faults} x {fault}", flush=True)
            with Protected(folder / fault, size).running(spares=1) as job:
                times_s = inject_faults(job, choice, protected.step_s(), whole_node=fault == "node_loss")
            if times_s:
                figures |= {f"sharded_{fault}_s": median(times_s), f"sharded_{fault}_max_s": max(times_s)}
            runs.append(job)
        figures |= {
            "kills": size.faults,
            "nodes_lost": size.faults,
            "runs": len(runs),
            "identical_runs": sum(job.results() == plain.results() for job in runs),
            "committed_steps_lost": sum(job.steps_lost() for job in runs),
            "state_mb": shard["state_bytes"] / 1e6,
            "mirror_memory_ratio": max(job.peak_bytes for job in runs) / shard["state_bytes"],
            "zero_traffic_ratio": zero_traffic_ratio(
                folder / "zero", QUICK_ZERO_WIDTH if options.quick else ZERO_WIDTH
            ),
        }
        figures |= slow_link(folder, quick=options.quick)
    figures |= mirror_rates(quick=options.quick)
    figures |= local_fetch(quick=options.quick)
    print(table(("figure", "value"), list(figures.items())))
    write_results(options, figures, {"choice": SEED})


if __name__ == "__main__":
    start(main, __doc__)
