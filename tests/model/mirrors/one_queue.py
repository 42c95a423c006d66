"""Adds GPUs with one hardware queue to the model with direct collectives.

A survivor with an unfinished collective can stash its tensors only after an abort, which may give garbage to every
rank that has launched in the same generation. The rules are those of `core/worker/nccl_abort.py`.

The added invariants: each of those ranks has its script held by then, no script is held without need, and no
successor gets tensors that the garbage has damaged.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from types import ModuleType

from keepstep.core.types import Generation
from keepstep.core.worker import nccl_abort
from tests.model.mirrors.direct import DirectModel, DirectRules, DirectWorld
from tests.model.mirrors.parking import ParkingState
from tests.model.transparent.collectives import number_of
from tests.model.transparent.model import Option
from tests.model.transparent.world import Worker


@dataclass(frozen=True, kw_only=True)
class OneQueueWorld(DirectWorld):
    """A world in which no read passes an unfinished collective.

    Attributes:
        damages: The number of aborts whose garbage reaches a rank's weights.
        has_checksums: Whether updates leave checksums.
    """

    damages: int = 0
    has_checksums: bool = True


@dataclass(frozen=True, kw_only=True)
class OneQueueRules(DirectRules):
    """The rules of an early abort. A mutant disables one."""

    abort_early: bool = True
    nccl_abort: ModuleType = nccl_abort  # the production rules, or a copy from `mutation`


class OneQueueModel(DirectModel):
    """Generates the states of a job whose survivors must abort before they stash."""

    world: OneQueueWorld
    mirror_rules: OneQueueRules

    def __init__(self, world: OneQueueWorld, mirror_rules: OneQueueRules | None = None) -> None:
        super().__init__(world, mirror_rules or OneQueueRules())
        self.nccl_abort = self.mirror_rules.nccl_abort

    def empty_state(self) -> ParkingState:
        state = super().empty_state()
        state.budget["damages"] = self.world.damages
        return state

    def _has_unfinished(self, worker: Worker) -> bool:
        return worker.launched is not None and len(worker.log) < len(self.script(len(worker.updates)))

    def _is_blocked(self, worker: Worker) -> bool:
        return worker.stage == "parking" and self._has_unfinished(worker)

    def _training_thread(self, state: ParkingState, x: int, worker: Worker) -> Iterator[Option]:
        if not worker.is_script_held:
            yield from super()._training_thread(state, x, worker)

    def _recovery_thread(self, state: ParkingState, x: int, worker: Worker) -> Iterator[Option]:
        if self._must_hold(worker) and self._answers(state, worker):
            yield f"w{x} holds its script", partial(self.hold_script, x=x)
        if not self._is_blocked(worker):
            yield from super()._recovery_thread(state, x, worker)
        elif self._may_abort(state, worker):
            yield f"w{x} aborts and stashes", partial(self.abort_and_stash, x=x)

    def _faults(self, state: ParkingState) -> Iterator[tuple[str, str, Callable]]:
        yield from super()._faults(state)
        victims = [y for y, other in state.live() if self._has_unfinished(other)]
        for x, worker in state.live():
            if self._is_blocked(worker) and self._may_abort(state, worker):
                for y in victims:
                    yield "damages", f"w{x} aborts and DAMAGES w{y}", partial(self.damage, x=x, victim=y)

    # ---- consents -------------------------------------------------------------------------------

    def connect(self, state: ParkingState, x: int, generation: Generation) -> None:
        """Decide the exposure when the log is frozen, as `EarlyAbort.begin` does. The vote clears the attempt."""
        worker = state.worker(x)
        if worker.is_exposed is None:
            is_exposed = self.nccl_abort.is_script_exposed(
                has_bypassed_log=worker.launched is not None,
                has_entered_barrier=worker.machine.attempt is not None,
            )
            if is_exposed and (worker.launched is None or worker.stage == "barrier"):
                state.bad = f"w{x} would hold its script although no garbage can reach it"
            state.change(x, is_exposed=is_exposed)
        super().connect(state, x, generation)

    def settle(self, state: ParkingState) -> None:
        super().settle(state)
        for x, worker in state.live():
            if worker.is_exposed is not None and worker.settled == number_of(worker):
                state.change(x, is_exposed=None)

    def _must_hold(self, worker: Worker) -> bool:
        return bool(worker.is_exposed) and not worker.is_script_held

    def _is_requested(self, state: ParkingState) -> bool:
        return any(self._is_blocked(worker) for _, worker in state.live())

    def _answers(self, state: ParkingState, worker: Worker) -> bool:
        """Return whether the worker has frozen its log, and has a reason to consent."""
        if worker.is_exposed is None:
            return False
        return self.nccl_abort.consents_without_request(is_exposed=worker.is_exposed) or self._is_requested(
            state
        )

    def _has_consented(self, state: ParkingState, worker: Worker | None) -> bool:
        # A worker that has exited has either consented, or the request is repeated in a generation without it.
        return worker is None or (self._answers(state, worker) and not self._must_hold(worker))

    def _may_abort(self, state: ParkingState, worker: Worker) -> bool:
        generation = worker.machine.generation
        old = state.ledger[worker.launched]
        if not self.mirror_rules.abort_early or not self._has_consented(state, worker):
            return False
        peers = [state.workers[y] for y in generation.members if y in old.ranks]
        consents = sum(self._has_consented(state, peer) for peer in peers)
        return self.nccl_abort.have_all_consented(consents, generation, old)

    def hold_script(self, state: ParkingState, x: int) -> None:
        if not self._is_requested(state):
            state.bad = f"w{x} holds its script although no GPU is blocked"
        state.change(x, is_script_held=True)

    # ---- the abort and its damage ---------------------------------------------------------------

    def damage(self, state: ParkingState, x: int, victim: int) -> None:
        state.change(victim, is_damaged=True)
        self.abort_and_stash(state, x)

    def abort_and_stash(self, state: ParkingState, x: int) -> None:
        for y, other in state.live():
            if self._has_unfinished(other) and not other.is_script_held:
                state.bad = f"w{y} runs the script on the output of an aborted collective"
        self.finish_parking(state, x)

    def _why_damaged(self, worker: Worker) -> str | None:
        return self.nccl_abort.why_damaged(
            matches_checksums=not worker.is_damaged if self.world.has_checksums else None,
            expects_abort=worker.is_script_held,
        )

    def finish_parking(self, state: ParkingState, x: int) -> None:
        worker = state.worker(x)
        if self._why_damaged(worker):
            self.exit_without_tensors(state, x)
            return
        if worker.is_damaged:
            state.bad = f"w{x} stashes damaged tensors"
        super().finish_parking(state, x)

    def restore(self, state: ParkingState, x: int, source: int) -> None:
        """Let the source check the copy. The model's script writes no tensor between updates."""
        worker = state.worker(source)
        action = self.nccl_abort.after_copy(
            is_offer_valid=True, damage_reason=partial(self._why_damaged, worker)
        )
        if action is not None:
            self.exit_without_tensors(state, source)
        elif worker.is_damaged:
            state.bad = f"w{source} serves damaged tensors"
        else:
            super().restore(state, x, source)

    def exit_without_tensors(self, state: ParkingState, x: int) -> None:
        """End a worker that distrusts its tensors. If they were the last copy, the job may roll back."""
        worker = state.worker(x)
        is_unverifiable = worker.is_script_held and not self.world.has_checksums
        if not (worker.is_damaged or is_unverifiable):
            state.bad = f"w{x} gives up intact tensors"
        self.crash(state, x)
