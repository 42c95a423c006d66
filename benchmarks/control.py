"""The control plane at scale: one controller, thousands of agents, a hundred incidents.

`keepstep controller` runs as anywhere; simulated agents connect to it over real sockets, beat at 1 Hz each and report as healthy nodes do. One worker after another is lost. Measured: from
the report of a loss to the next generation's arrival at the first agent (its decision, durable in the ledger)
and at the last one; the controller's share of a core over the whole run, and its memory. The agents that lose
workers share the stopwatch's process. All others live in one of their own: a process that plays thousands is late
itself. Then the core alone decides at 16,384 ranks, and the simulator plays a month of such a job at published
failure rates.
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
from common import Options, conclude, start, table
from control_agents import Fleet
from control_core import core_decisions
from control_readings import SLOTS

from keepstep.ledger.rundir import RunDirectory

SEED = 20260901
CROWD = Path(__file__).resolve().parent / "control_agents.py"
WITNESSES = 20  # agents beside the stopwatch: enough workers for all incidents
STEP_S = 1.0
WAIT_S = 120.0
MONTH_TIMEOUT_S = 1800.0
SETTLE_S, CALM_S = 3.0, 10.0
CORE_RANKS, CORE_SPARES = 16_384, 64


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How large, how often."""

    nodes: int
    incidents: int
    pause_s: float
    spares: int = 64


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """What one run of the controller came to. Times in seconds, memory in bytes."""

    decided_s: list[float]
    everywhere_s: list[float]
    cpu_share: float
    calm_cpu_share: float  # before the first incident
    every_s: float  # from one incident to the next
    memory_bytes: int
    start_s: float


def percentile(values: list[float], share: float) -> float:
    """The smallest value that at least `share` of all do not exceed."""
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
    crowd: Crowd | None = None
    try:
        url, token = await address_in(run_dir)
        process = psutil.Process(server.pid)
        fleet = Fleet(url, token)
        started_s = time.monotonic()
        await fleet.start(range(WITNESSES), SLOTS)  # connected first, they are told first
        crowd = await Crowd.start(url, token, range(WITNESSES, plan.nodes))
        start_s = await crowd.reached("generation", 0) - started_s
        print(f"{plan.nodes} agents, {ranks} ranks: started in {start_s:.1f} s", file=sys.stderr)
        await train(fleet, crowd, SETTLE_S)  # every agent has told of published steps

        calm = Share(process)
        await train(fleet, crowd, CALM_S)
        calm_share = calm.end()

        decided, everywhere = [], []
        share = Share(process)
        for number in range(plan.incidents):
            at_s = await lose_one(fleet)
            await fleet.heard_by_all(WAIT_S)
            assert fleet.newest is not None
            last_s = await crowd.reached("generation", fleet.newest.generation.number)
            decided.append(fleet.first_heard_s - at_s)
            everywhere.append(max(fleet.all_heard_s, last_s) - at_s)
            await train(fleet, crowd, plan.pause_s)
            if (number + 1) % 20 == 0:
                print(f"{number + 1} of {plan.incidents} incidents", file=sys.stderr)
        cpu_share, every_s = share.end(), share.wall_s / plan.incidents
        memory = process.memory_info().rss
        await fleet.close()
    except Exception:
        print((folder / "server.txt").read_text()[-3000:], file=sys.stderr)
        raise
    finally:
        if crowd is not None:
            await crowd.end()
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
        calm_cpu_share=calm_share,
        every_s=every_s,
        memory_bytes=memory,
        start_s=start_s,
    )


async def address_in(run_dir: RunDirectory) -> tuple[str, str]:
    """Where agents join the controller, and with which token, as soon as it says so. Raises TimeoutError."""
    async with asyncio.timeout(WAIT_S):
        while not run_dir.address_file.exists():
            await asyncio.sleep(0.05)
    url = str(json.loads(run_dir.address_file.read_text())["url"])
    return url.replace("http", "ws", 1) + "/agent", run_dir.token_file.read_text()


class Share:
    """A process's share of a core from now on."""

    def __init__(self, process: psutil.Process) -> None:
        self._process = process
        self._cpu_s, self._began_s = sum(process.cpu_times()[:2]), time.monotonic()
        self.wall_s = 0.0

    def end(self) -> float:
        """Until now."""
        self.wall_s = time.monotonic() - self._began_s
        return (sum(self._process.cpu_times()[:2]) - self._cpu_s) / self.wall_s


class Crowd:
    """The process in which most of the agents live."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process

    @classmethod
    async def start(cls, url: str, token: str, nodes: range) -> Crowd:
        pipe = asyncio.subprocess.PIPE
        crowd = cls(await asyncio.create_subprocess_exec(sys.executable, str(CROWD), stdin=pipe, stdout=pipe))
        told = {"url": url, "token": token, "first": nodes.start, "last": nodes.stop, "slots": SLOTS}
        crowd.tell(json.dumps(told))
        return crowd

    def tell(self, line: str) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(f"{line}\n".encode())

    async def reached(self, what: str, number: int) -> float:
        """When all of them had, by the monotonic clock: a "generation" or a "step". Raises TimeoutError, RuntimeError."""
        assert self._process.stdout is not None
        while line := await asyncio.wait_for(self._process.stdout.readline(), WAIT_S):
            told, value, at_s = line.decode().split()
            if (told, int(value)) == (what, number):
                return float(at_s)
        raise RuntimeError("the process of most agents has ended")

    async def end(self) -> None:
        """Its agents are gone when this returns."""
        if self._process.returncode is None:
            self._process.kill()
        await self._process.wait()


async def train(fleet: Fleet, crowd: Crowd, duration_s: float) -> None:
    """All ranks commit their steps, and nothing fails for a while."""
    steps = max(1, round(duration_s / STEP_S))
    for _ in range(steps):
        fleet.step += 1
        crowd.tell(str(fleet.step))
        await asyncio.sleep(duration_s / steps)
    await crowd.reached("step", fleet.step)  # all are at the same one when a worker is lost


async def lose_one(fleet: Fleet) -> float:
    """A random member's process dies; the time at which its agent said so."""
    agent, worker = random.choice(
        [(agent, worker) for agent in fleet.agents for worker in agent.living if worker in fleet.places]
    )
    fleet.all_heard.clear()
    at_s = time.monotonic()
    await agent.lose_worker(worker)
    return at_s


# ---- the simulator ------------------------------------------------------------------------------------


def month(ranks: int, spares: int) -> dict[str, float]:
    """The figures of a simulated month, from a process of its own: its memory is its own. Raises SystemExit."""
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


# ---- all of it ----------------------------------------------------------------------------------------


def plan(quick: bool) -> Plan:
    return (
        Plan(nodes=100, incidents=10, pause_s=0.5) if quick else Plan(nodes=2000, incidents=100, pause_s=2.4)
    )


def main(chosen: Options) -> None:
    random.seed(SEED)
    scale = plan(chosen.quick)
    with tempfile.TemporaryDirectory(prefix="keepstep-control-") as name:
        outcome = asyncio.run(measure(scale, Path(name)))
    decisions = core_decisions(CORE_RANKS, CORE_SPARES)
    report(chosen, scale, outcome, decisions, month(2048 if chosen.quick else CORE_RANKS, CORE_SPARES))


def report(
    chosen: Options, scale: Plan, outcome: Outcome, decisions: list[float], simulated: dict[str, float]
) -> None:
    """The table, and the file that was asked for."""
    figures = {
        "decision_p50_s": percentile(outcome.decided_s, 0.5),
        "decision_p99_s": percentile(outcome.decided_s, 0.99),
        "everywhere_p99_s": percentile(outcome.everywhere_s, 0.99),
        "cpu_share": outcome.cpu_share,
        "calm_cpu_share": outcome.calm_cpu_share,
        "incident_every_s": outcome.every_s,
        "memory_mb": outcome.memory_bytes / 1e6,
        "core_decision_s": percentile(decisions, 0.5),
        "core_decision_max_s": max(decisions),
        "agents": float(scale.nodes),
        "incidents": float(scale.incidents),
        **simulated,
    }
    rows = [
        (f"decision, {scale.nodes} agents of {SLOTS} workers, median s", figures["decision_p50_s"]),
        (f"decision, the slowest but 1% of {scale.incidents}, s", figures["decision_p99_s"]),
        ("heard by every agent, the slowest but 1%, s", figures["everywhere_p99_s"]),
        (f"controller's share of a core, an incident every {outcome.every_s:.1f} s", figures["cpu_share"]),
        ("the same while nothing fails", figures["calm_cpu_share"]),
        ("controller's memory, MB", figures["memory_mb"]),
        (f"the core alone, {CORE_RANKS} ranks, median s", figures["core_decision_s"]),
        ("the slowest of these, s", figures["core_decision_max_s"]),
        ("a simulated month: seconds of this machine", figures["month_wall_s"]),
        ("its memory, GB", figures["month_memory_gb"]),
        ("its failures", figures["month_failures"]),
        ("training stood, seconds of that month", figures["month_stalled_s"]),
    ]
    print(table(("what", "measured"), rows))
    conclude(chosen, figures, seeds={"victims": SEED})


if __name__ == "__main__":
    start(main, __doc__)
