"""Control plane at scale: one controller, thousands of agents, a hundred incidents.

Simulated agents connect to an unmodified `keepstep controller` over real sockets, send heartbeats at 1 Hz and
report like healthy nodes. Workers are failed one at a time. The benchmark measures the time from a failure
report until the next generation reaches the first agent (the decision is then in the ledger) and the last
agent, and the controller's CPU and memory use.

Agents that lose workers run in the measuring process. The rest run in a subprocess, because a process that
simulates thousands of agents would distort the timings.

It then times the state machine alone at 16,384 ranks, and simulates a month of such a job at published
failure rates. A full run also times a real job's recoveries while clients load the controller's API.
"""

from __future__ import annotations

import asyncio
import json
import random
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

import psutil

sys.path.append(str(Path(__file__).resolve().parents[1]))  # the repository root

from benchmarks.support.common import Options, start, table, write_results
from benchmarks.support.core_timing import core_decisions
from benchmarks.support.loaded_recovery import loaded_recovery
from benchmarks.support.simulated_agents import Fleet
from benchmarks.support.simulated_readings import SLOTS
from keepstep.ledger.rundir import RunDirectory

SEED = 20260901
AGENTS_SCRIPT = Path(__file__).resolve().parent / "support" / "simulated_agents.py"
LOCAL_AGENTS = 20  # agents in the measuring process; enough workers for all incidents
STEP_S = 1.0
WAIT_S = 120.0
MONTH_TIMEOUT_S = 1800.0
SETTLE_S, STEADY_S = 3.0, 10.0
CORE_RANKS, CORE_SPARES = 16_384, 64


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Job size and incident rate."""

    nodes: int
    incidents: int
    pause_s: float
    spares: int = 64


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """Results of one controller run. Times are in seconds, memory in bytes."""

    decided_s: list[float]
    everywhere_s: list[float]
    cpu_share: float
    steady_cpu_share: float  # before the first incident
    every_s: float  # from one incident to the next
    memory_bytes: int
    start_s: float


def percentile(values: list[float], share: float) -> float:
    """Return the smallest value that at least `share` of the values do not exceed."""
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, max(0, -(-int(share * 1000) * len(ordered) // 1000) - 1))]


async def measure(plan: Plan, folder: Path) -> Outcome:
    """Start the controller, connect the fleet, lose workers one by one."""
    ranks = plan.nodes * SLOTS - plan.spares
    run_dir = RunDirectory(folder / "run")
    with (folder / "server.txt").open("wb") as log:
        server = subprocess.Popen(
            [
                *(sys.executable, "-m", "keepstep", "controller", "--run", str(run_dir)),
                *("--nnodes", str(ranks // SLOTS), "--nproc-per-node", str(SLOTS)),
                *("--spares", str(plan.spares), "train.py"),
            ],
            stdout=log,
            stderr=subprocess.STDOUT,
        )
    remote: AgentProcess | None = None
    try:
        url, token = await wait_for_address(run_dir)
        process = psutil.Process(server.pid)
        fleet = Fleet(url, token)
        started_s = time.monotonic()
        await fleet.start(range(LOCAL_AGENTS), SLOTS)  # connect first, so that they are notified first
        remote = await AgentProcess.start(url, token, range(LOCAL_AGENTS, plan.nodes))
        start_s = await remote.reached("generation", 0) - started_s
        print(f"{plan.nodes} agents, {ranks} ranks: started in {start_s:.1f} s", file=sys.stderr)
        await train(fleet, remote, SETTLE_S)  # let every agent report published steps

        steady = CpuMeter(process)
        await train(fleet, remote, STEADY_S)
        steady_share = steady.end()

        decided, everywhere = [], []
        share = CpuMeter(process)
        for number in range(plan.incidents):
            at_s = await fail_worker(fleet)
            await fleet.wait_received(WAIT_S)
            assert fleet.newest is not None
            last_s = await remote.reached("generation", fleet.newest.generation.number)
            decided.append(fleet.first_received_s - at_s)
            everywhere.append(max(fleet.all_received_s, last_s) - at_s)
            await train(fleet, remote, plan.pause_s)
            if (number + 1) % 20 == 0:
                print(f"{number + 1} of {plan.incidents} incidents", file=sys.stderr)
        cpu_share, every_s = share.end(), share.wall_s / plan.incidents
        memory = process.memory_info().rss
        await fleet.close()
    except Exception:
        print((folder / "server.txt").read_text()[-3000:], file=sys.stderr)
        raise
    finally:
        if remote is not None:
            await remote.end()
        server.terminate()
        try:
            server.wait(20)
        except subprocess.TimeoutExpired:
            server.kill()
            server.wait(20)
    return Outcome(
        decided_s=decided,
        everywhere_s=everywhere,
        cpu_share=cpu_share,
        steady_cpu_share=steady_share,
        every_s=every_s,
        memory_bytes=memory,
        start_s=start_s,
    )


async def wait_for_address(run_dir: RunDirectory) -> tuple[str, str]:
    """Wait for the controller to start, and return its agent URL and token. Raises TimeoutError."""
    async with asyncio.timeout(WAIT_S):
        while not run_dir.address_file.exists():
            await asyncio.sleep(0.05)
    url = str(json.loads(run_dir.address_file.read_text())["url"])
    return url.replace("http", "ws", 1) + "/agent", run_dir.token_file.read_text()


class CpuMeter:
    """Measures the CPU use of a process, as a fraction of one core."""

    def __init__(self, process: psutil.Process) -> None:
        self._process = process
        self._cpu_s, self._began_s = sum(process.cpu_times()[:2]), time.monotonic()
        self.wall_s = 0.0

    def end(self) -> float:
        """Return the average since construction."""
        self.wall_s = time.monotonic() - self._began_s
        return (sum(self._process.cpu_times()[:2]) - self._cpu_s) / self.wall_s


class AgentProcess:
    """The subprocess that runs most of the agents."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process

    @classmethod
    async def start(cls, url: str, token: str, nodes: range) -> AgentProcess:
        pipe = asyncio.subprocess.PIPE
        remote = cls(
            await asyncio.create_subprocess_exec(sys.executable, str(AGENTS_SCRIPT), stdin=pipe, stdout=pipe)
        )
        message = {"url": url, "token": token, "first": nodes.start, "last": nodes.stop, "slots": SLOTS}
        remote.send(json.dumps(message))
        return remote

    def send(self, line: str) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(f"{line}\n".encode())

    async def reached(self, what: str, number: int) -> float:
        """Return the monotonic time at which all agents reached a "generation" or "step".

        Raises TimeoutError or RuntimeError.
        """
        assert self._process.stdout is not None
        while line := await asyncio.wait_for(self._process.stdout.readline(), WAIT_S):
            message, value, at_s = line.decode().split()
            if (message, int(value)) == (what, number):
                return float(at_s)
        raise RuntimeError("the agent subprocess exited")

    async def end(self) -> None:
        """Kill the subprocess and wait for it."""
        if self._process.returncode is None:
            self._process.kill()
        await self._process.wait()


async def train(fleet: Fleet, remote: AgentProcess, duration_s: float) -> None:
    """Simulate `duration_s` of training without failures."""
    steps = max(1, round(duration_s / STEP_S))
    for _ in range(steps):
        fleet.step += 1
        remote.send(str(fleet.step))
        await asyncio.sleep(duration_s / steps)
    await remote.reached("step", fleet.step)  # all ranks must be at the same step when a worker fails


async def fail_worker(fleet: Fleet) -> float:
    """Fail a random rank's worker, and return the time at which its agent reported that."""
    agent, worker = random.choice(
        [
            (agent, worker)
            for agent in fleet.agents
            for worker in agent.live_workers
            if worker in fleet.rank_by_worker
        ]
    )
    fleet.all_received.clear()
    at_s = time.monotonic()
    await agent.lose_worker(worker)
    return at_s


# ---- the simulator ------------------------------------------------------------------------------------


def month(ranks: int, spares: int) -> dict[str, float]:
    """Simulate a month in a subprocess, to isolate its memory use. Raises SystemExit on failure."""
    command = [sys.executable, "-m", "keepstep.sim", "--month", "--json"]
    done = subprocess.run(
        [*command, "--ranks", str(ranks), "--spares", str(spares)],
        stdout=subprocess.PIPE,
        text=True,
        timeout=MONTH_TIMEOUT_S,
    )
    if done.returncode:
        raise SystemExit(f"the simulated month failed: {done.stdout}")
    figures: dict[str, float] = json.loads(done.stdout)
    return figures


# ---- main ----


def plan(quick: bool) -> Plan:
    return (
        Plan(nodes=100, incidents=10, pause_s=0.5) if quick else Plan(nodes=2000, incidents=100, pause_s=2.4)
    )


def main(options: Options) -> None:
    random.seed(SEED)
    scale = plan(options.quick)
    with tempfile.TemporaryDirectory(prefix="keepstep-control-") as name:
        outcome = asyncio.run(measure(scale, Path(name)))
        loaded = {} if options.quick else loaded_recovery(Path(name))
    decisions = core_decisions(CORE_RANKS, CORE_SPARES)
    simulated = month(2048 if options.quick else CORE_RANKS, CORE_SPARES)
    report(options, scale, outcome, decisions, simulated, loaded)


def report(
    options: Options,
    scale: Plan,
    outcome: Outcome,
    decisions: list[float],
    simulated: dict[str, float],
    loaded: dict[str, float],
) -> None:
    """Print the table and write the figures."""
    figures = {
        "decision_p50_s": percentile(outcome.decided_s, 0.5),
        "decision_p99_s": percentile(outcome.decided_s, 0.99),
        "everywhere_p99_s": percentile(outcome.everywhere_s, 0.99),
        "cpu_share": outcome.cpu_share,
        "calm_cpu_share": outcome.steady_cpu_share,
        "incident_every_s": outcome.every_s,
        "memory_mb": outcome.memory_bytes / 1e6,
        "core_decision_s": percentile(decisions, 0.5),
        "core_decision_max_s": max(decisions),
        "agents": float(scale.nodes),
        "incidents": float(scale.incidents),
        **simulated,
        **loaded,
    }
    rows = [
        (f"decision, {scale.nodes} agents of {SLOTS} workers, median s", figures["decision_p50_s"]),
        (f"decision, p99 of {scale.incidents}, s", figures["decision_p99_s"]),
        ("received by all agents, p99, s", figures["everywhere_p99_s"]),
        (f"controller CPU cores, one incident every {outcome.every_s:.1f} s", figures["cpu_share"]),
        ("controller CPU cores, no incidents", figures["calm_cpu_share"]),
        ("controller memory, MB", figures["memory_mb"]),
        (f"state machine alone, {CORE_RANKS} ranks, median s", figures["core_decision_s"]),
        ("state machine alone, max s", figures["core_decision_max_s"]),
        ("simulated month: wall time, s", figures["month_wall_s"]),
        ("simulated month: memory, GB", figures["month_memory_gb"]),
        ("simulated month: failures", figures["month_failures"]),
        ("simulated month: training stalled, s", figures["month_stalled_s"]),
        *((name.replace("_", " "), value) for name, value in loaded.items()),
    ]
    print(table(("figure", "measured"), rows))
    write_results(options, figures, seeds={"victims": SEED})


if __name__ == "__main__":
    start(main, __doc__)
