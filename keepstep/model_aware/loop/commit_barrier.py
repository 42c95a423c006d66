"""The commit barrier: an all-reduce of one number before `optimizer.step()` that decides whether a step
commits.

It runs in a global optimizer step pre-hook, so the script's `optimizer.step()` call is unchanged. If the hook
returns, the step commits. If it raises StepInterrupted, the step is retried. Reconnecting and voting also
happen in the hook.
"""

from __future__ import annotations

import time
from typing import Any, Protocol

import torch

from keepstep.core.worker.events import ApplyUpdate, BarrierPassed, EnterBarrier, GradientsCompleted
from keepstep.errors import UsageError
from keepstep.model_aware.checkpointing.checkpointer import Checkpointer
from keepstep.model_aware.collectives.interrupt import install_backward_hooks
from keepstep.model_aware.loaders.cuda_prefetch import BufferPrefetch
from keepstep.model_aware.loop.scalers import Scalers
from keepstep.model_aware.loop.step_hooks import BarrierHook
from keepstep.model_aware.loop.unmanaged import CAPTURED_UPDATE
from keepstep.model_aware.mirroring.rank_mirror import ModelAwareMirror
from keepstep.model_aware.recovery.migration_source import ModelAwareMigrationSource
from keepstep.model_aware.recovery.recovery import RecoveryOutcome
from keepstep.model_aware.recovery.state_sync import StateExchange
from keepstep.model_aware.recovery.warmup import Warmup
from keepstep.model_aware.session import ModelAwareSession
from keepstep.model_aware.state.recorder import StateRecorder
from keepstep.model_aware.validation.late_backward import reject_late_backward
from keepstep.model_aware.validation.update_inputs import RegistrationChecker
from keepstep.wire.memory.shared_memory import Phase
from keepstep.worker.groups.barriers import NetworkBarrier
from keepstep.worker.groups.nccl import NcclFabric
from keepstep.worker.groups.status import ScriptPlace
from keepstep.worker.process.cuda_graphs import is_capturing
from keepstep.worker.session.faults import Faults
from keepstep.worker.session.progress import LoopProgress
from keepstep.worker.tensors.device_budget import budget_of
from keepstep.worker.tensors.tensor_bytes import StartedCopy
from keepstep.worker.tensors.zero import is_zero

_GRADIENTS_COMPLETED, _BARRIER_PASSED = GradientsCompleted(), BarrierPassed()  # reused in every step


class BarrierLoop(Protocol):
    """The training loop, as the commit barrier uses it."""

    in_block: bool
    checkpointer: Checkpointer

    def before_barrier(self, final_barriers: int, optimizer: torch.optim.Optimizer | None) -> None: ...

    def begin_update(self) -> None: ...

    def recover(self) -> RecoveryOutcome: ...

    def interrupt(self, outcome: RecoveryOutcome) -> None: ...


class CommitBarrier:
    """This rank's commit barrier, and the hook that makes every optimizer enter it."""

    def __init__(
        self,
        session: ModelAwareSession,
        loop: BarrierLoop,
        *,
        progress: LoopProgress,
        faults: Faults,
        migration_source: ModelAwareMigrationSource,
        recorder: StateRecorder,
        exchange: StateExchange,
        warmup: Warmup,
        mirror: ModelAwareMirror,
    ) -> None:
        self._mirror = mirror
        self._session = session
        self._loop = loop
        self._progress = progress
        self._faults = faults
        self._migration_source = migration_source
        self._recorder = recorder
        self._exchange = exchange
        self._warmup = warmup
        self._prefetch = BufferPrefetch(recorder.read_tensors)
        self.passed = False  # in the current block
        self._logged: object = None  # the inner optimizer whose update the barrier has already logged
        self._known: set[int] = set()
        self._registration = RegistrationChecker(session.protected)
        self.hook = BarrierHook(self._before_update, self._unrestorable_tensors, self._after_late_hooks)
        self.scalers = Scalers(session.protected)
        self.scalers.install(lambda: loop.in_block, self.reach, session.unsupported)
        install_backward_hooks(
            session.protected.parameters().values(), session.groups, recorder.gradients.note_captured_backward
        )
        reject_late_backward(
            session.protected.optimizers.values(), lambda: loop.in_block and self.passed, session.unsupported
        )

    def _unrestorable_tensors(self) -> list[torch.Tensor]:
        """Return the parameters and large buffers, of which no copy is kept for retrying a step."""
        if not self._loop.in_block:
            return []
        protected, limit = self._session.protected, self._recorder.small_bytes
        parameters = [tensor for kind in protected.weights() for _, tensor in kind]
        return parameters + [buffer for buffer in protected.buffers().values() if buffer.nbytes > limit]

    # ---- the hook -------------------------------------------------------------------------------

    def _before_update(self, optimizer: torch.optim.Optimizer, args: Any, kwargs: Any) -> Any:
        if not self._loop.in_block:
            place = self._session.groups.place
            # Before the first step, `get_state_dict` creates the optimizer's state with an empty update.
            at_start = place is ScriptPlace.SETUP or (
                place is ScriptPlace.ASIDE and self._session.machine.step_count == 0
            )
            after_loop = place in (ScriptPlace.AFTER_BREAK, ScriptPlace.CLOSING)
            if self._session.live and not at_start and not after_loop:
                self._session.unsupported(
                    "optimizer.step() outside `with step:`: it could not be retried after a failure. "
                    "Move it into the block."
                )
            return None
        if not self._session.checks.disabled:
            self._check_registered(optimizer)
        closure = args[1] if len(args) > 1 else kwargs.get("closure")
        if closure is None:
            self.reach(optimizer=optimizer)
            return None
        wrapped = self._with_barrier(optimizer, closure)
        if len(args) > 1:
            return (args[0], wrapped, *args[2:]), kwargs
        return args, {**kwargs, "closure": wrapped}

    def _after_late_hooks(self, optimizer: torch.optim.Optimizer) -> None:
        if self._loop.in_block and self.passed and not is_capturing():
            self._mirror.before_optimizer(optimizer)

    def _check_registered(self, optimizer: torch.optim.Optimizer) -> None:
        try:
            self._registration.check_states()
            if id(optimizer) not in self._known:
                self._registration.check_optimizer(optimizer)
                self._known.add(id(optimizer))
        except UsageError as error:
            self._session.unsupported(str(error))

    def _with_barrier(self, optimizer: torch.optim.Optimizer, closure: Any) -> Any:
        calls = 0

        def run() -> Any:
            nonlocal calls
            calls += 1
            if calls > 1:
                self._session.unsupported(
                    "the optimizer evaluates its closure more than once in a step (LBFGS does): it cannot be "
                    "repeated exactly. Use an optimizer that evaluates it once."
                )
            with torch.enable_grad():
                loss = closure()
            self.reach(optimizer=optimizer)
            return loss

        return run

    # ---- the barrier ----------------------------------------------------------------------------

    def reach(
        self, final_barriers: int | None = None, optimizer: torch.optim.Optimizer | None = None
    ) -> None:
        """Pass the barrier, once per block. Raises StepInterrupted if the step must be retried.

        For a barrier after the last step, `final_barriers` is the number of such barriers including this one.
        `optimizer` is the one that is about to update, if any.
        """
        if self._session.device_type == "cuda" and is_capturing():
            if not self.passed:
                raise UsageError(CAPTURED_UPDATE)  # the barrier would have to wait for the GPU
            return  # a mirror finds the writes of a later optimizer's replays by their checksums
        if self.passed:  # a wrapped optimizer, or a later optimizer in the same block
            if optimizer is not None and optimizer is not self._logged:
                self._mirror.before_optimizer(optimizer)
            self._logged = None
            return
        self._logged = getattr(optimizer, "optim", None) if is_zero(optimizer) else None
        session = self._session
        if not session.warming_up:
            began_ns, generation = time.monotonic_ns(), session.machine.generation
            self._pass(self._progress.final_barriers if final_barriers is None else final_barriers, optimizer)
            self._loop.begin_update()
            if session.machine.generation is generation:  # do not count time spent in a recovery
                session.segment.count_barrier(time.monotonic_ns() - began_ns)
        else:
            self._warmup.at_barrier()
        self.passed = True
        self.hook.barrier_passed()

    def _pass(self, final_barriers: int, optimizer: torch.optim.Optimizer | None) -> None:
        session, loop = self._session, self._loop
        if isinstance(session.fabric, NcclFabric):
            prepared = self._prepare_on_device(session.fabric, final_barriers, optimizer)
        elif prepared := session.groups.finish_outstanding():
            loop.before_barrier(final_barriers, optimizer)
        if prepared:
            if self._migration_source.active:
                self._migration_source.request_switch()
            actions = session.dispatch(_GRADIENTS_COMPLETED)
            entry = actions[0] if actions else None
            passed = self._signal(entry.pending, final_barriers) if isinstance(entry, EnterBarrier) else None
            if passed is not None:
                actions = session.dispatch(BarrierPassed(pending=passed) if passed else _BARRIER_PASSED)
                if actions and isinstance(actions[-1], ApplyUpdate):
                    if self._exchange.offers:
                        self._exchange.withdraw()
                    if self._migration_source.active:
                        self._migration_source.after_barrier(passed, self._recorder)
                    session.groups.set_state(place=ScriptPlace.AFTER_BARRIER)
                    if self._faults.ordered:
                        self._faults.at("after_gate")
                    session.groups.waits.end(session.segment.phase_since_ns)
                    session.segment.enter(Phase.UPDATE)
                    if self._faults.ordered:
                        self._faults.begin_update()
                    return
        outcome = loop.recover()
        if outcome is RecoveryOutcome.ROLL:
            session.groups.set_state(place=ScriptPlace.AFTER_BARRIER)
            session.segment.enter(Phase.UPDATE)
            return
        loop.interrupt(outcome)

    def _prepare_on_device(
        self, fabric: NcclFabric, final_barriers: int, optimizer: torch.optim.Optimizer | None
    ) -> bool:
        """Wait for the GPU, once per step, and write the record.

        Returns False if GPU work failed or was aborted: such a rank must not enter the barrier.
        """
        groups = self._session.groups
        copy: StartedCopy | None = None  # set only if the wait succeeds

        def wait() -> None:
            nonlocal copy
            copy = self._prefetch.synchronize(fabric, (one.work for one in groups.outstanding))

        try:
            if not groups.aborted:
                groups.waits.on_stream(wait)
        except RuntimeError as error:
            groups.abort(str(error).partition("\n")[0][:200])
            if groups.observing:
                raise
        if not groups.finish_outstanding():
            return False
        budget_of(fabric.device).step_ended()
        with self._prefetch.reading(copy):
            self._loop.before_barrier(final_barriers, optimizer)
        return True

    def _signal(self, pending: int, final_barriers: int) -> int | None:
        """Like `_reduce`, but also carry a request to save a checkpoint after this step."""
        reduced = self._reduce(self._loop.checkpointer.encode(pending, final=final_barriers > 0))
        return None if reduced is None else self._session.checkpoints.decode(reduced)

    def _reduce(self, pending: int) -> int | None:
        """Run the all-reduce and return the maximum, or None after a failure, which has already been
        reported.
        """
        session = self._session
        groups = session.groups
        session.segment.enter(Phase.GATE)
        if session.local_barrier is not None:
            value = session.local_barrier.reduce(pending, lambda: groups.aborted or session.released)
            if self._faults.ordered:
                self._faults.miss_barrier()
            return None if groups.aborted else value
        world = groups.members[0]
        if world.inner is None:
            return None
        try:
            barrier = world.network_barrier = world.network_barrier or NetworkBarrier(
                world.inner, world.getRank(), world.size()
            )
            world.wait_for(barrier.contribute(pending))
        except RuntimeError as error:
            groups.abort(f"commit barrier: {str(error).splitlines()[0][:200]}")
            if groups.observing and not groups.aborted:
                raise  # an unprotected job does not recover
            return None
        if self._faults.ordered:
            self._faults.miss_barrier()
        return None if groups.aborted else barrier.largest
