"""Time the job state machine alone at large scale, without processes, disk or sockets."""

from __future__ import annotations

import random
import time

from keepstep.core.actions import Announce, StartWorker
from keepstep.core.events import AgentJoined, NodeProgressed, NodeResumed, WorkerExited, WorkerIdle
from keepstep.core.job.machine import JobConfig, JobMachine

SLOTS, SETUP_STEPS, SEED = 8, 2, 20260901


def core_decisions(ranks: int, spares: int, decisions: int = 20) -> list[float]:
    """Return the seconds from each worker exit to the announcement of the next generation."""
    config = JobConfig(world_size=ranks, spares=spares, job="core", gather_s=0.0)
    machine, now_s = JobMachine(config), 100.0
    nodes = (ranks + spares) // SLOTS
    orders: list[StartWorker] = []
    for number in range(nodes):
        joined = AgentJoined(
            node=f"node{number}",
            slots=SLOTS,
            labels={"rack": f"rack{number // 16}"},
            peer=f"10.0.0.1:{number}",
        )
        orders += [action for action in machine.step(joined, now_s) if isinstance(action, StartWorker)]
    for order in orders:
        machine.step(WorkerIdle(worker=order.worker, readiness="warm"), now_s)
    newest = machine.state.newest
    assert newest is not None
    steps = dict.fromkeys(newest.ranks[:SLOTS], SETUP_STEPS + 1)
    machine.step(NodeProgressed(node="node0", generation=0, published=SETUP_STEPS + 1, steps=steps), now_s)
    taken = []
    chance = random.Random(SEED)
    for _ in range(decisions):
        now_s += 60.0
        generation = machine.state.newest
        assert generation is not None
        victim = chance.choice(generation.ranks)
        began_s = time.perf_counter()
        actions = machine.step(WorkerExited(worker=victim, status=-9, step=9, published=9), now_s)
        taken.append(time.perf_counter() - began_s)
        assert any(isinstance(action, Announce) for action in actions)
        generation = machine.state.newest
        assert generation is not None
        back = NodeResumed(
            node="all", generation=generation.number, steps=dict.fromkeys(generation.ranks, 10)
        )
        machine.step(back, now_s)
    return taken
