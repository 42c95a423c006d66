"""Adds survivors that block with the GIL held to the model with direct collectives.

A launch on a full queue returns only when the pending collective completes, so after a failure none of the worker's
threads runs again. It neither votes nor stashes. The controller ends it, and that must lose no step unless every
copy of its shard is blocked. The job then rolls back to a checkpoint.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial

from tests.model.mirrors.direct import DirectModel, DirectRules, DirectWorld
from tests.model.mirrors.parking import ParkingState
from tests.model.mirrors.transparent import history_of
from tests.model.transparent.collectives import number_of, rank_of
from tests.model.transparent.model import Option
from tests.model.transparent.world import Worker

BLOCKED = "blocked"  # a stage of the training thread


@dataclass(frozen=True, kw_only=True)
class BlockedWorld(DirectWorld):
    """A world in which up to `blocks` survivors block. If `blocks_end`, they were only in a long call."""

    blocks: int = 1
    blocks_end: bool = False


@dataclass(frozen=True, kw_only=True)
class BlockedRules(DirectRules):
    """The controller's rules for blocked survivors. A mutant disables one."""

    end_blocked: bool = True
    spare_last_copy: bool = True


class BlockedModel(DirectModel):
    """Generates the states of a job whose survivors may be unable to run Python."""

    world: BlockedWorld
    mirror_rules: BlockedRules

    def __init__(self, world: BlockedWorld, mirror_rules: BlockedRules | None = None) -> None:
        super().__init__(world, mirror_rules or BlockedRules())

    def empty_state(self) -> ParkingState:
        state = super().empty_state()
        state.budget["blocks"] = self.world.blocks
        return state

    def _faults(self, state: ParkingState) -> Iterator[tuple[str, str, Callable]]:
        yield from super()._faults(state)
        for x, worker in state.live():
            has_failed = worker.launched is not None and worker.launched < state.ledger[-1].number
            if has_failed and worker.stage == "segment":
                yield (
                    "blocks",
                    f"w{x} BLOCKS in g{number_of(worker)}",
                    partial(self.set_stage, x=x, stage=BLOCKED),
                )

    def set_stage(self, state: ParkingState, x: int, stage: str) -> None:
        state.change(x, stage=stage)

    def _recovery_thread(self, state: ParkingState, x: int, worker: Worker) -> Iterator[Option]:
        if worker.stage != BLOCKED:
            yield from super()._recovery_thread(state, x, worker)

    def _training_thread(self, state: ParkingState, x: int, worker: Worker) -> Iterator[Option]:
        if worker.stage != BLOCKED:
            yield from super()._training_thread(state, x, worker)
        elif self.world.blocks_end:
            yield f"w{x} releases the GIL", partial(self.set_stage, x=x, stage="segment")

    def _controller(self, state: ParkingState) -> Iterator[Option]:
        yield from super()._controller(state)
        for x, worker in state.live():
            if worker.stage != BLOCKED or not self.mirror_rules.end_blocked:
                continue
            if self._has_other_copy(state, worker) or not self.mirror_rules.spare_last_copy:
                yield f"the controller ends w{x}", partial(self.end, x=x)
            elif not self.world.blocks_end:
                yield f"the controller gives up the last copy in w{x}", partial(self.crash, x=x)

    def _has_other_copy(self, state: ParkingState, worker: Worker) -> bool:
        rank = rank_of(worker)
        return history_of(worker) in self.offers(state, rank) or len(self._holders(state, rank)) > 1

    def end(self, state: ParkingState, x: int) -> None:
        state.workers[x] = None
