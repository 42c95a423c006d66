"""`make demo-network`: one uplink loses 2% of its packets, and the job migrates away from it.

The job trains over a leaf-spine fabric of network namespaces, which needs root, iproute2 and nftables.
"""

from __future__ import annotations

import contextlib
import shutil
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from keepstep.cli.output import echo
from keepstep.client.step_reports import RunComparison, compare
from keepstep.errors import KeepstepError
from keepstep.tools.local_job import JobFailed, stoppable
from tests.integration.jobs import HOT, SCRIPT, run_job
from tests.integration.nodes import NETWORK, permit
from tests.support.cluster import Cluster
from tests.support.fabric import Fabric, RailFabric, fabric
from tests.support.network import Namespaces

HOSTS = ("node0", "node1", "spare0", "head")  # two on each leaf; the controller runs on head
VICTIM, LOSS = "node1", 0.02
STEPS, PHASE_STEPS = 150, 30
ARGUMENTS = ("--no-loader", "--width", "128", "--until", str(STEPS))
TIMEOUT_S = 120.0


@dataclass(frozen=True, slots=True)
class Phase:
    """Averages per step. `segments` and `retransmitted` count the TCP segments that the victim sent."""

    step_s: float
    segments: float
    retransmitted: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """What happened. `findings` are the monitor's confirmed findings when the policy acted."""

    findings: list[dict[str, Any]]
    incidents: list[dict[str, Any]]
    new_node: str
    healthy: Phase
    lossy: Phase
    migrated: Phase
    comparison: RunComparison

    def problems(self, network: Fabric) -> list[str]:
        """Return what went wrong. Step times depend on the machine's load, so their cause is checked instead."""
        uplink = network.uplink(VICTIM)
        named = [one["component"]["name"] for one in self.findings if not one["alternatives"]]
        costs = [(one["cause"], one["steps_lost"], one["victims"]) for one in self.incidents]
        checks = {
            f"the monitor named {named}": f"{uplink.source} -> {uplink.target}" in named,
            f"the incidents were {costs}": costs == [("migration", 0, [])],
            f"rank 1 ended on {self.new_node}": self.new_node == "spare0",
            "the loss did not affect the job": self.lossy.retransmitted > 0,
            "the job still uses the bad link": self.migrated.segments < self.healthy.segments / 4,
            self.comparison.difference: self.comparison.identical,
        }
        return [problem for problem, fine in checks.items() if not fine]


class MonitoredJob:
    """A job with two ranks and a hot spare, which trains only as far as it is permitted."""

    def __init__(self, network: Namespaces, cluster: Cluster) -> None:
        self.network, self.cluster = network, cluster
        self._permitted = 0

    def get(self, path: str) -> Any:
        address = self.cluster.address()
        assert address is not None, self.cluster.last_output()
        return self.network.ask("head")(address, path)

    def wait_until(self, reached: Callable[[], object], what: str) -> None:
        self.cluster.wait_until(reached, TIMEOUT_S, what, poll_s=0.1)

    def notes(self, about: str) -> list[dict[str, Any]]:
        return [note for note in self.cluster.ledger("note") if note["about"] == about]

    def train(self, steps: int) -> None:
        self._permitted = min(STEPS, self._permitted + steps)
        permit(self.cluster.folder, self._permitted)
        self.cluster.wait_for_step(self._permitted - 1, TIMEOUT_S)

    def train_slowly(self, until: Callable[[], object], what: str, *, last_step: int) -> None:
        """Keep training while something happens in the background.

        The pauses grow, so that the steps last however slow the machine is.
        """
        pause_s = 0.05
        while not until() and self._permitted < last_step:
            self.train(1)
            time.sleep(pause_s)
            pause_s *= 1.25
        self.wait_until(until, what)

    def measure(self) -> Phase:
        self.train(1)  # this step includes the preceding pause
        first, before = self._permitted - 1, self._tcp_counters()
        self.train(PHASE_STEPS)
        lines, after = self.cluster.reports().counted(0), self._tcp_counters()
        return Phase(
            (lines[first + PHASE_STEPS].time_s - lines[first].time_s) / PHASE_STEPS,
            *((after[name] - before[name]) / PHASE_STEPS for name in ("OutSegs", "RetransSegs")),
        )

    def _tcp_counters(self) -> dict[str, int]:
        text = self.network.call(VICTIM, Path("/proc/thread-self/net/snmp").read_text)
        names, values = (line.split()[1:] for line in text.splitlines() if line.startswith("Tcp:"))
        return dict(zip(names, map(int, values), strict=True))


@contextlib.contextmanager
def monitored_job(
    network: Namespaces, folder: Path, options: Sequence[str] = (), **environment: str
) -> Iterator[MonitoredJob]:
    """Start the job, and yield it once it is past setup, its spare is hot, and every host is probed."""
    permit(folder, 0)
    with Cluster(
        folder,
        (str(SCRIPT), *ARGUMENTS, *HOT, "--permit", str(folder / "permit")),
        nodes=2,
        ranks_per_node=1,
        spares=1,
        options=("--net-monitor", *options),
        environment={"KEEPSTEP_FINGERPRINT": "1", **NETWORK, **environment},
        **network.controller_on("head"),
    ) as cluster:
        for name in HOSTS[:3]:
            place = {"address": network.hosts[name], "prefix": network.inside(name)}
            if isinstance(network, RailFabric):
                place["address"] = "rail0"
            node = cluster.add(name, slots=1, spare=name == "spare0", start=False, **place)
            node.start("--sources", "none")
        job = MonitoredJob(network, cluster)
        job.train(5)
        cluster.wait_for_spares(["hot"], TIMEOUT_S)
        job.wait_until(lambda: len(job.get("/api/net/matrix")["pairs"]) >= 6, "probes between all hosts")
        yield job


def run(network: Fabric, folder: Path, log_line: Callable[[str], None] = echo) -> Outcome:
    """Train with and without the fault. Raises JobFailed."""
    log_line(f"Training {STEPS} steps without faults, as the baseline")
    baseline = run_job(folder / "baseline", ARGUMENTS, ranks=2)
    if baseline.status != 0:
        raise JobFailed(f"the baseline failed:\n{baseline.output}")
    topology = network.write_slurm_topology(folder / "topology.conf")
    log_line("Training again on 2 leaves and 2 spines, with ranks on node0 and node1 and a spare on spare0")
    with monitored_job(network, folder, ("--net-topology", str(topology))) as job:
        healthy = job.measure()
        uplink = network.uplink(VICTIM)
        log_line(f"Dropping {LOSS:.0%} of the packets on {uplink.source} -> {uplink.target}")
        network.lose(uplink, LOSS)
        lossy = job.measure()
        job.train_slowly(lambda: job.notes("drain"), "the drain", last_step=85)
        log_line(f"The policy drains {job.notes('drain')[0]['node']}: {job.notes('drain')[0]['reason']}")
        findings: list[dict[str, Any]] = []

        def diagnosed() -> bool:
            findings[:] = (
                one for one in job.get("/api/net/diagnosis")["findings"] if one["symptom"] == "loss"
            )
            return bool(findings)

        job.wait_until(diagnosed, "the diagnosis")
        job.train_slowly(
            lambda: job.cluster.ledger("incident_closed"), "the migration", last_step=STEPS - PHASE_STEPS - 2
        )
        new_node = job.cluster.node_of_rank(1).name
        log_line(f"Rank 1 has migrated to {new_node}; the link is still bad")
        migrated = job.measure()
        job.train(STEPS)
        if job.cluster.wait_for_exit(TIMEOUT_S) != 0:
            raise JobFailed(f"the job failed:\n{job.cluster.last_output()}")
        return Outcome(
            findings=findings,
            incidents=job.cluster.ledger("incident_closed"),
            new_node=new_node,
            healthy=healthy,
            lossy=lossy,
            migrated=migrated,
            comparison=compare(baseline.reports, job.cluster.reports()),
        )


def main(folder: Path) -> int:
    """Run the demonstration in `folder`, replacing an earlier one, and return the exit code."""
    if (folder / "baseline").is_dir():
        shutil.rmtree(folder)
    folder.mkdir(parents=True, exist_ok=True)
    try:
        with stoppable(), fabric(HOSTS, offload=False) as network:
            outcome = run(network, folder)
            problems = outcome.problems(network)
    except KeepstepError as error:
        echo(*str(error).splitlines())
        return 1
    for one in outcome.findings:
        echo(f"The monitor named {one['component']['name']}, with {one['value']:.1%} loss")
    echo("", f"{'':<16}{'mean step':>12}   TCP segments per step on that link (retransmitted)")
    phases = {"healthy": outcome.healthy, "with loss": outcome.lossy, "after migration": outcome.migrated}
    for name, phase in phases.items():
        echo(f"{name:<16}{1000 * phase.step_s:>9.1f} ms   {phase.segments:.1f} ({phase.retransmitted:.1f})")
    echo("", *(f"FAILED: {problem}" for problem in problems))
    if not problems:
        echo(f"No step was lost. All {STEPS} losses and the final weights equal the baseline's, bit for bit.")
    echo(f"Details: keepstep net diagnose --run {folder / 'controller' / 'run'}")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]).absolute()))
