"""Random health signals on top of random faults: the policy's migrations, rebuilds and quarantines never end
a job.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from random import Random

import pytest

from keepstep.core.events import SignalSeen
from keepstep.core.job import decisions as recovery
from keepstep.core.job import startup
from keepstep.core.job.machine import JobMachine
from keepstep.core.policy.engine import PolicyEngine
from keepstep.core.policy.rules import DEFAULT_RULES, Policy
from keepstep.core.state.scheduling.migrations import POLICY
from keepstep.sim.cluster.cluster import Cluster
from keepstep.sim.cluster.scenario import generate_scenario
from keepstep.sim.invariants import Violation

pytestmark = pytest.mark.slow

SEEDS = 200
# GPU lost, contained memory error, reset needed, application error, and three NVLink errors.
CODES = (79, 94, 154, 13, 74, 74, 150)
WINDOW_S = 0.5
# Shorten the windows of soft signals to fit a short scenario.
RULES = tuple(replace(rule, window_s=WINDOW_S) if rule.windows > 1 else rule for rule in DEFAULT_RULES)
# No quarantine and no cooldown, so only the per-rank limit applies.
EAGER = tuple(replace(rule, cooldown_s=0.0, quarantine="none") for rule in RULES)


class UnhealthyCluster(Cluster):
    """A cluster whose nodes report Xids and overheating GPUs during the scenario."""

    def __init__(self, seed: int, policy: Policy) -> None:
        scenario = generate_scenario(seed)
        super().__init__(replace(scenario, steps=scenario.steps + 20))
        self.config = replace(self.config, policy=policy)
        self.controller = JobMachine(self.config)

    def run(self):
        rng = Random(self.scenario.seed ^ 0x516)
        for _ in range(rng.randint(1, 6)):
            where, at_s = rng.random(), rng.uniform(0.0, 5.0)
            if rng.random() < 0.3:
                hot = {"kind": "temperature", "value": 96.0, "limit": 90.0}
                for reading in range(8):
                    self._schedule_signal(
                        at_s + reading * WINDOW_S / 3, where, source="nvml", severity="warn", **hot
                    )
            else:
                code = rng.choice(CODES)
                self._schedule_signal(
                    at_s, where, source="kernel", severity="critical", kind="xid", code=code
                )
        return super().run()

    def _schedule_signal(self, at_s: float, where: float, **more) -> None:
        """Schedule a signal. Half of them target rank 0's current slot, and the rest a random slot."""

        def emit() -> None:
            newest = self.controller.state.newest if self.controller is not None else None
            places = [(node, slot) for node, slots in self.nodes.items() for slot in range(slots)]
            node, slot = places[int(where * len(places))]
            if where < 0.5 and newest is not None:
                worker = self.workers[newest.ranks[0]]
                node, slot = worker.node, worker.slot
            self.dispatch(SignalSeen(node=node, slot=slot, **more))

        self.event_queue.at(at_s, emit)

    def notes(self, about: str) -> list[dict]:
        return [
            entry.body for entry in self.ledger if entry.kind == "note" and entry.body.get("about") == about
        ]

    def migrations_by_policy(self) -> Counter[int]:
        """Count each rank's migrations and replacements caused by signals. A run is shorter than the limit's
        hour.
        """
        drained = {f"the drain of {note['node']}" for note in self.notes("drain") if note["by"] == POLICY}
        moves = [note for note in self.notes("move") if note["stage"] == "done"]
        moved = Counter(note["rank"] for note in moves if note["by"] in {POLICY, *drained})
        for entry in self.ledger:
            if entry.kind == "incident_closed":
                moved.update(v["rank"] for v in entry.body["victims"] if v["cause"] == "hardware")
        return moved


def failing_seeds(policy: Policy, actions: Counter[str] | None = None) -> Iterator[tuple[int, str]]:
    """Yield the seeds whose job failed or violated an invariant."""
    for seed in range(SEEDS):
        cluster = UnhealthyCluster(seed, policy)
        try:
            cluster.run()
        except Violation as violation:
            yield seed, str(violation)
        counts = cluster.migrations_by_policy()
        if most := [rank for rank, count in counts.items() if count > policy.moves_per_rank_per_hour]:
            yield seed, f"rank {most[0]} was moved {counts[most[0]]} times"
        if actions is not None:
            actions.update(note["did"] for note in cluster.notes("policy"))
            actions["moved"] += sum(counts.values())


@pytest.mark.parametrize("rules", [RULES, EAGER], ids=["default rules", "without cooldowns"])
def test_jobs_finish_on_unhealthy_machines_within_the_migration_limit(
    rules: tuple,
) -> None:
    actions: Counter[str] = Counter()
    assert not list(
        failing_seeds(Policy(rules=rules, spares_per_hour=100, moves_per_rank_per_hour=2), actions)
    )
    assert min(actions[act] for act in ("migrate", "rebuild", "ignore", "moved")) > SEEDS / 10, actions


def test_ranks_exceed_the_migration_limit_if_it_is_not_enforced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(PolicyEngine, "_rejection_reason", lambda *_: None)
    assert any("was moved" in why for _, why in failing_seeds(Policy(rules=EAGER, moves_per_rank_per_hour=2)))


def test_some_jobs_fail_without_the_fallback_to_quarantined_slots(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for where in (recovery, startup):
        monkeypatch.setattr(where, "reuse_quarantined_slots", lambda state, missing, pool_name: None)
    assert any("code 75" in why for _, why in failing_seeds(Policy(rules=RULES, moves_per_rank_per_hour=2)))
