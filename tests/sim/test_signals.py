"""Random faults and, besides, random health signals: what the policy moves, gives up and keeps out never ends a job."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from random import Random

import pytest

from keepstep.core.events import SignalSeen
from keepstep.core.job import startup
from keepstep.core.job.machine import JobMachine
from keepstep.core.policy.engine import PolicyBook
from keepstep.core.policy.rules import DEFAULT_RULES, Policy
from keepstep.core.recovery import rules as recovery
from keepstep.core.state.migrations import POLICY
from keepstep.sim.cluster import Cluster
from keepstep.sim.invariants import Violation
from keepstep.sim.scenario import story_of

SEEDS = 200
CODES = (
    79,
    94,
    154,
    13,
    63,
    92,
    74,
)  # lost, suspect, to be reset, the script's own, and three early warnings
WINDOW_S = 0.5
# Soft signals last as long as such a story can.
RULES = tuple(replace(rule, window_s=WINDOW_S) if rule.windows > 1 else rule for rule in DEFAULT_RULES)
# Nothing is kept out and no rule rests: only the limit for each rank is left.
EAGER = tuple(replace(rule, cooldown_s=0.0, quarantine="none") for rule in RULES)


class SickCluster(Cluster):
    """Each node's sources see some Xids and hot GPUs while the story is told."""

    def __init__(self, seed: int, policy: Policy) -> None:
        story = story_of(seed)
        super().__init__(replace(story, steps=story.steps + 20))
        self.config = replace(self.config, policy=policy)
        self.controller = JobMachine(self.config)

    def run(self):
        rng = Random(self.story.seed ^ 0x516)
        for _ in range(rng.randint(1, 6)):
            where, at_s = rng.random(), rng.uniform(0.0, 5.0)
            if rng.random() < 0.3:
                hot = {"kind": "temperature", "value": 96.0, "limit": 90.0}
                for reading in range(8):
                    self._see(at_s + reading * WINDOW_S / 3, where, source="nvml", severity="warn", **hot)
            else:
                code = rng.choice(CODES)
                self._see(at_s, where, source="kernel", severity="critical", kind="xid", code=code)
        return super().run()

    def _see(self, at_s: float, where: float, **more) -> None:
        """Half of the signals follow rank 0 wherever it goes, the others are of any slot."""

        def see() -> None:
            newest = self.controller.state.newest if self.controller is not None else None
            places = [(node, slot) for node, slots in self.nodes.items() for slot in range(slots)]
            node, slot = places[int(where * len(places))]
            if where < 0.5 and newest is not None:
                worker = self.workers[newest.ranks[0]]
                node, slot = worker.node, worker.slot
            self.hear(SignalSeen(node=node, slot=slot, **more))

        self.agenda.at(at_s, see)

    def notes(self, about: str) -> list[dict]:
        return [
            entry.body for entry in self.ledger if entry.kind == "note" and entry.body.get("about") == about
        ]

    def moved_by_policy(self) -> Counter[int]:
        """How often each rank has moved, or was given up, because of a signal; all within one hour."""
        drained = {f"the drain of {note['node']}" for note in self.notes("drain") if note["by"] == POLICY}
        moves = [note for note in self.notes("move") if note["stage"] == "done"]
        moved = Counter(note["rank"] for note in moves if note["by"] in {POLICY, *drained})
        for entry in self.ledger:
            if entry.kind == "incident_closed":
                moved.update(v["rank"] for v in entry.body["victims"] if v["cause"] == "hardware")
        return moved


def broken(policy: Policy, did: Counter[str] | None = None) -> Iterator[tuple[int, str]]:
    """Seeds whose job did not end well, or broke a promise."""
    for seed in range(SEEDS):
        cluster = SickCluster(seed, policy)
        try:
            cluster.run()
        except Violation as violation:
            yield seed, str(violation)
        often = cluster.moved_by_policy()
        if most := [rank for rank, count in often.items() if count > policy.moves_per_rank_per_hour]:
            yield seed, f"rank {most[0]} was moved {often[most[0]]} times"
        if did is not None:
            did.update(note["did"] for note in cluster.notes("policy"))
            did["moved"] += sum(often.values())


@pytest.mark.parametrize("rules", [RULES, EAGER], ids=["as they are", "without cooldowns"])
def test_every_job_finishes_among_sick_machines_and_no_rank_moves_more_often_than_allowed(
    rules: tuple,
) -> None:
    did: Counter[str] = Counter()
    assert not list(broken(Policy(rules=rules, spares_per_hour=100), did))
    assert min(did[act] for act in ("migrate", "rebuild", "ignore", "moved")) > SEEDS / 10, did


def test_without_its_limit_ranks_would_move_again_and_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(PolicyBook, "_refusal", lambda *_: "")
    assert any("was moved" in why for _, why in broken(Policy(rules=EAGER)))


def test_without_the_slots_that_are_kept_out_some_of_these_jobs_would_end(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for where in (recovery, startup):
        monkeypatch.setattr(where, "use_barred_slots", lambda state, missing, whom: None)
    assert any("code 75" in why for _, why in broken(Policy(rules=RULES)))
