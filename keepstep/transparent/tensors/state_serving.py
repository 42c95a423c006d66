"""`StateServing`: the part of `TensorState` that keeps the result of the last update for a replacement."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from keepstep import gpu_waits
from keepstep.core.worker.events import ServeState
from keepstep.transparent.process.collector import collector_paused
from keepstep.transparent.tensors.optim import traits
from keepstep.transparent.tensors.serving.served_state import (
    ServedTensors,
    UpdateValues,
)
from keepstep.transparent.tensors.serving.source import TensorSource
from keepstep.transparent.tensors.serving.update_generators import GlobalGenerators
from keepstep.transparent.tensors.state_part import StateContext, TensorStatePart
from keepstep.transparent.tensors.storages import memory
from keepstep.transparent.tensors.storages.layout import OptimizerValues, StorageLayout
from keepstep.worker.process.cuda_graphs import is_capturing
from keepstep.worker.transfer import TransferManifest
from keepstep.worker.transfer.pinned import Buffer


class StateServing(TensorStatePart):
    """Retains the tensors around each update, and offers them.

    Methods run on the training thread, or while it waits, unless noted.

    Attributes:
        missing_gradients: The gradients for which zeros stand in, from a rebuild to its update.
    """

    def __init__(self, context: StateContext) -> None:
        super().__init__(context)
        self.source = TensorSource(context.session, context.served)
        self.missing_gradients: Sequence[str] = ()
        self._update: UpdateValues | None = None  # during an update
        self._generators: dict[str, Any] = {}
        self._global_generators = GlobalGenerators()

    def before_update(self) -> None:
        """Call after the commit barrier. Withdraws any offer."""
        served_state, capture = self._served, self._capturer.current
        with served_state.lock:
            self.source.close_step()
            served_state.update = self._capturer.current = self._update = None
            served_state.unguard()
            served_state.gradients.release()
            served_state.retention.release(keep_layout=self._capturer.release())
            if capture is not None and capture.digests:
                self.begin_update(capture.digests, capture.values)

    def begin_update(self, digests: dict[str, int], values: OptimizerValues) -> None:
        """Remember the values that the update starts from. Hold the lock."""
        self._served.slots.hold()
        before = {owner: {**tree, "state": {}} for owner, tree in values.trees.items()}
        self._update = UpdateValues(digests, before=before)
        self._generators = self._global_generators.capture()

    def after_update(self, optimizer: Optimizer) -> None:
        """Call right after the update, before `BlockEnded`."""
        update, self._update = self._update, None
        if update is None:
            return
        update.generators = self._global_generators.used_since(self._generators)
        # What the survey and the gradients allocate is freed again at once, and should start no collection.
        with self._served.lock, collector_paused():
            update.after, layout = self._capturer.survey(updated=True)
            if traits.defers_update(optimizer):
                self._expect_update(optimizer, layout)
            self._served.retain(update, layout, self._capturer.stepping, self.missing_gradients)
        self.missing_gradients = ()
        self._peers.poll()
        self._peers.contribute(layout, update.digests["update"])

    def _expect_update(self, optimizer: Optimizer, layout: StorageLayout) -> None:
        """Keep copies of what a deferred update uses. Its collectives and kernels may write unseen."""
        ordinals = {ordinal for ordinal, alive in self._commit_points.alive().items() if alive is optimizer}
        self._served.retention.volatile.update(
            region.name for region in layout.regions if region.ordinal in ordinals
        )
        self._served.gradients.needed.update(
            name for name, parameter in layout.parameters.items() if id(parameter) in self._capturer.stepping
        )

    def stop(self) -> None:
        """Let go of all tensors, because protection is off for good."""
        self.source.close()
        with self._served.lock:
            self._served.release()
            self._capturer.current = self._update = self._capturer.layout = None

    def before_write(self, key: int) -> None:
        """Save a region that the script is about to write. Any thread."""
        if (region := self._served.retention.unsaved(key)) is not None:
            memory.await_stream(region.data)
        with self._served.lock:
            if self._served.update is not None and not self._session.groups.observing:
                self._served.retention.save(key)

    def free_device_memory(self) -> None:
        """Move what is retained to the host, if the script has discarded or offloaded some of it."""
        served_state, layout = self._served, self._served.retention.layout
        if (
            layout is None
            or self._capturer.current is not None
            or threading.current_thread() is not threading.main_thread()
            or is_capturing()
        ):
            return
        if on_device := {id(region.storage) for region in layout.regions if not region.data.is_cpu}:
            with served_state.lock:
                if (
                    not on_device
                    <= StorageLayout(OptimizerValues(self._commit_points.alive())).by_storage.keys()
                ):
                    served_state.spill()
                    self._capturer.layout = None

    def offer(self, action: ServeState, *, nccl_is_idle: bool = False) -> None:
        """Serve the state as it was right after the last update. Any thread; the script may be running."""
        self.source.offer(action, nccl_is_idle=nccl_is_idle)

    def withdraw(self) -> None:
        """Stop serving. Any thread."""
        with gpu_waits.watched():  # another thread may be waiting for the GPU under the lock
            self.source.withdraw()

    def plan_checksums(self, *, is_at_risk: bool, is_mirrored: bool) -> None:
        """Decide whether the coming update leaves sums for `matches_update`."""
        retention = self._served.retention
        # A mirror has checksums of its own, but they only fit tensors that the script leaves alone between updates.
        retention.takes_checksums = is_at_risk and (bool(retention.volatile) or not is_mirrored)

    def matches_update(self, pieces: Mapping[str, Tensor]) -> bool | None:
        """Return whether served pieces are as the last update left them, or None if that is not known. Any thread."""
        return self._served.retention.matches_update(pieces)

    def check_with(self, why_damaged: Callable[[Mapping[str, Tensor]], str | None]) -> None:
        """Set the check behind `ServedTensors.why_damaged`, also for those that are being read. Any thread."""
        self._served.why_damaged = why_damaged

    def export(self) -> tuple[TransferManifest, list[Buffer]]:
        """Return what `offer` would serve, for `receive_from`. The buffers may be the script's live memory."""
        return self.source.export()

    @contextlib.contextmanager
    def served_tensors(self) -> Iterator[ServedTensors | None]:
        """Yield what `offer` would serve, to be copied within the block. Any thread."""
        with contextlib.ExitStack() as stack:
            with gpu_waits.watched():
                stack.enter_context(self._served.lock)
                stack.enter_context(self._served.order.reading())
                served_tensors = self._served.served_tensors()
            yield served_tensors
