"""Adds the member that combines each exchange of a recovery: the survivors' reports, the votes and the log states.

In the other models, a result exists once all members have sent their parts. Here it exists only after one member has
published it, in a move of its own. Before that move, the member may crash or enter a newer generation. A hang is a
delay of the move, during which any member may time out. The exchange of addresses precedes the vote in the same way,
and decides nothing. Model-aware mode has only those two.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial

from keepstep.core.worker.phase import WorkerPhase as P
from tests.model.mirrors.direct import DirectModel, DirectRules, DirectWorld
from tests.model.mirrors.parking import ParkingState
from tests.model.suite import Mutant, Suite
from tests.model.transparent.collectives import number_of, rank_of
from tests.model.transparent.model import Option
from tests.model.transparent.world import ONE_BUCKET, Worker


@dataclass(frozen=True, kw_only=True)
class CombinerRules(DirectRules):
    """The rules of the combining member. A mutant disables one."""

    survivor_combines: bool = True  # the reports, since rank 0 may still be warming up
    publish_first: bool = True  # before it acts on the result
    wait_after_empty_report: bool = True  # a survivor that disagrees may be the one that combines


class CombinerModel(DirectModel):
    """Generates the states of a job on GPUs, whose recoveries have all three exchanges."""

    mirror_rules: CombinerRules
    are_ranks_alike = False

    def __init__(self, world: DirectWorld, mirror_rules: CombinerRules | None = None) -> None:
        super().__init__(world, mirror_rules or CombinerRules())

    def is_published(self, state: ParkingState, number: int, name: str) -> bool:
        return number == 0 or name in state.exchanges[number].published

    def _recovery_thread(self, state: ParkingState, x: int, worker: Worker) -> Iterator[Option]:
        yield from super()._recovery_thread(state, x, worker)
        number = number_of(worker)
        name = self._gathered(state, worker) if number > 0 else None
        if name is None or self.is_published(state, number, name):
            return
        yield f"w{x} combines the {name} of g{number}", partial(self.publish, number=number, name=name)
        if name == "votes" and not self.mirror_rules.publish_first:
            yield f"w{x} acts on the votes", partial(self.learn, x=x)

    def _gathered(self, state: ParkingState, worker: Worker) -> str | None:
        """Return the exchange that the worker combines, if it is waiting in one that has all its parts."""
        machine = worker.machine
        exchange = state.exchanges[number_of(worker)]
        if machine.phase is P.WAIT or machine.next_generation is not None:
            return None
        if worker.round is not None:
            survivors = [rank for rank in self.ranks if rank not in exchange.replaced]
            combiner = survivors[0] if self.mirror_rules.survivor_combines else 0
            is_complete = sum(round == worker.round for round, _, _ in exchange.reports) == len(survivors)
            return f"reports {worker.round}" if is_complete and rank_of(worker) == combiner else None
        if rank_of(worker) != 0:
            return None
        if machine.phase is P.VOTE:
            return "votes" if len(exchange.votes) == len(machine.generation.members) else None
        return "logs" if len(exchange.logs) == len(self.ranks) else None

    def publish(self, state: ParkingState, number: int, name: str) -> None:
        exchange = state.exchanges[number]
        state.exchanges[number] = exchange._replace(published=exchange.published | {name})
        self.check_agreement(state, number)

    def _after_reports(self, state: ParkingState, x: int, worker: Worker) -> Iterator[Option]:
        if self.is_published(state, number_of(worker), f"reports {worker.round}"):
            yield from super()._after_reports(state, x, worker)

    def join_vote(self, state: ParkingState, x: int) -> None:
        number = number_of(state.worker(x))
        waits = self.mirror_rules.wait_after_empty_report and (0, x, None) in state.exchanges[number].reports
        if not waits or self.is_published(state, number, "reports 0"):
            super().join_vote(state, x)

    def _faults(self, state: ParkingState) -> Iterator[tuple[str, str, Callable]]:
        yield from super()._faults(state)
        for x, worker in state.live():
            if worker.round is not None and worker.machine.phase is P.CONNECT and worker.stage != "parking":
                yield "flaky", f"w{x} times out before the reports arrive", partial(self.fail, x=x)


CRASH = DirectWorld(shards="aa", segment=ONE_BUCKET, crash=1)
# Rank 0 survives the first failure, so it combines all three exchanges.
RECOVERING = replace(CRASH, opening=("w0 launches", "CRASH w1", "the controller appends"))
# The replacement of rank 0 has voted, but has not resumed. So it disagrees with rank 1 on who is replaced.
DISAGREEING = replace(
    CRASH,
    shards="aaa",
    segment=(),
    crash=2,
    opening=(
        "CRASH w0",
        "the controller appends",
        *(f"w{x} is interrupted" for x in (1, 2, 3)),
        "w1 combines the reports",
        *(f"w{x} stays" for x in (1, 2)),
        "w3 combines the votes",
        *(f"w{x} learns" for x in (1, 2, 3)),
        "w3 combines the logs",
        "CRASH w2",
    ),
)
QUICK = {
    "combiner: a crash": CRASH,
    "combiner: a crash during a recovery": replace(RECOVERING, crash=2),
    "combiner: a timeout during a recovery": replace(RECOVERING, flaky=1),
    "combiner: survivors disagree": DISAGREEING,
}
FULL = {
    "combiner: two crashes": replace(CRASH, crash=2),
    "combiner: three replicas, a crash": replace(CRASH, shards="aaa"),
    "combiner: forced migration, a crash": replace(CRASH, plan=1, timeout=1),
}


def _without(world: DirectWorld, rule: str) -> Mutant:
    return Mutant(world, "training does not resume", {"mirror_rules": CombinerRules(**{rule: False})})


MUTANTS = {
    "survivor combines": _without(CRASH, "survivor_combines"),
    "publish first": _without(CRASH, "publish_first"),
    "wait after an empty report": _without(DISAGREEING, "wait_after_empty_report"),
}
SUITE = Suite(CombinerModel, QUICK, FULL, MUTANTS)
