"""Derives a scenario from a seed: the job's layout, its faults and their timing. Delays are drawn during the
run.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from random import Random

WORLDS: tuple[tuple[str, tuple[str, ...]], ...] = (
    ("ddp2", ("a", "a")),
    ("ddp3", ("a", "a", "a")),
    ("hsdp4", ("a", "b", "a", "b")),
    ("fsdp2", ("a", "b")),
    ("uneven3", ("a", "b", "a")),
)
FAULT_KINDS = ("kill", "kill", "kill", "stop", "suspect", "flaky", "flaky", "controller")
NODE_KINDS = ("node", "cut", "agent")
MIGRATION_PROBABILITY, MIGRATION_EXTRA_STEPS = 0.2, 12
GPUS_PER_NODE = 8
MIRROR_PROBABILITY, MIRROR_EXTRA_STEPS = 0.3, 4


@dataclass(frozen=True, slots=True, kw_only=True)
class ScenarioFault:
    """A fault that is injected after `at_event` events.

    `pool_name` selects the pool of victims ("member", "spare" or "any"), and `pick` in [0, 1) selects from it.
    `kind` is one of:

    - kill: SIGKILL a worker.
    - stop: SIGSTOP a worker and continue it later.
    - suspect: falsely suspect a worker, which keeps running for a while.
    - flaky: fail a collective although no process died.
    - controller: crash and restart the controller.
    - node: lose a node with its agent.
    - cut: partition a node's network and heal it later.
    - agent: restart an agent while its workers keep running.
    - gpu: break a worker's GPU without a signal. Every later worker on it dies while starting.
    - xid: the same, with Xid 79 before or after the worker's death.
    """

    kind: str
    at_event: int
    pool_name: str
    pick: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Cue:
    """A scripted fault that is injected when a trace line contains `line`.

    `worker` is the victim. If it is None, the victim is the worker named at the start of that line.
    """

    line: str
    kind: str
    worker: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Scenario:
    """The parameters of one run. `shards[r]` is rank r's replica set; `moves` is the number of migrations and
    drains. With `mirrors`, workers describe their state, so the controller assigns mirrors as `auto` does.
    With `gpus`, every node has GPUS_PER_NODE slots, and workers report that they use them.
    """

    seed: int
    name: str
    shards: tuple[str, ...]
    spares: int
    free_slots: int
    nodes: int
    steps: int
    faults: tuple[ScenarioFault, ...] = ()
    cues: tuple[Cue, ...] = ()
    moves: int = 0
    mirrors: bool = False
    gpus: bool = False

    @property
    def world_size(self) -> int:
        return len(self.shards)


def generate_scenario(seed: int) -> Scenario:
    """Return the scenario for a seed, deterministically."""
    rng = Random(seed)
    name, shards = WORLDS[rng.randrange(len(WORLDS))]
    spares = rng.randint(0, 2)
    steps = rng.randint(3, 5)
    count = rng.choice((1, 1, 2, 2, 3))
    # Setup takes the first events; most faults should fall into training.
    first = rng.randint(0, 20) if rng.random() < 0.1 else rng.randint(10, 10 + 10 * len(shards) * steps)
    faults, moment = [], first
    for _ in range(count):
        kind = rng.choice(FAULT_KINDS)
        pool_name = rng.choices(("member", "spare", "any"), (8, 1, 1))[0]
        faults.append(ScenarioFault(kind=kind, at_event=moment, pool_name=pool_name, pick=rng.random()))
        # The next fault usually hits during the recovery from this one.
        moment += rng.randint(1, 10 * len(shards)) if rng.random() < 0.8 else rng.randint(20, 150)
    nodes = rng.choice((1, 1, 2))
    if nodes == 2 and rng.random() < 0.3:
        kind = rng.choice(NODE_KINDS)
        faults.append(ScenarioFault(kind=kind, at_event=moment, pool_name="any", pick=rng.random()))
    lost = any(fault.kind in ("node", "cut") for fault in faults)
    free = len(shards) + spares + 1 if lost else 1
    # Use a separate generator, so that migrations do not change the other draws. They need extra steps to
    # happen in.
    migration_rng = Random(seed ^ 0x30E)
    moves = migration_rng.randint(1, 3) if migration_rng.random() < MIGRATION_PROBABILITY else 0
    # Mirrors are assigned after a few steps, so the faults come later.
    mirrors = Random(seed ^ 0x312).random() < MIRROR_PROBABILITY
    if mirrors:
        steps += MIRROR_EXTRA_STEPS
        later = 8 * len(shards) * MIRROR_EXTRA_STEPS
        faults = [replace(fault, at_event=fault.at_event + later) for fault in faults]
    return Scenario(
        seed=seed,
        name=name,
        shards=shards,
        spares=spares,
        free_slots=free,
        nodes=nodes,
        steps=steps + (MIGRATION_EXTRA_STEPS if moves else 0),
        moves=moves,
        mirrors=mirrors,
        faults=tuple(faults),
    )
