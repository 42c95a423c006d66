"""`TensorState`: the interface of this package to the commit point, the heap and a recovery."""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from torch import Tensor, UntypedStorage
from torch.optim import Optimizer

from keepstep.core.worker.events import ReceiveState, ServeState
from keepstep.trainer.recovery.recovery import TransferResult
from keepstep.transparent.problems import Problem

if TYPE_CHECKING:
    from keepstep.trainer.runtime.session import Session


def install() -> None:
    """Start tracking optimizers and wrappers. Call before the script builds any. Idempotent."""


class TensorState:
    """The tensors of one worker."""

    def __init__(self, session: Session) -> None:
        self._session = session

    def is_commit_point(self, optimizer: Optimizer) -> bool:
        """Return whether `optimizer.step()` is a commit point."""
        raise NotImplementedError

    def optimizer_key(self, optimizer: Optimizer) -> int:
        """Return the optimizer's creation ordinal."""
        raise NotImplementedError

    def shard(self) -> str:
        """Return a string that is equal exactly on replicas. Any thread."""
        raise NotImplementedError

    def before_capture(self, optimizer: Optimizer | None) -> None:
        """Call before each `Heap.capture`. `optimizer` is None at the exit barrier."""
        raise NotImplementedError

    def after_capture(self) -> tuple[tuple[bytes, ...], tuple[Problem, ...]]:
        """Return the pages that belong to the capture, and what cannot be restored."""
        raise NotImplementedError

    def before_update(self, optimizer: Optimizer) -> None:
        """Call after the commit barrier. Withdraws any offer."""
        raise NotImplementedError

    def after_update(self, optimizer: Optimizer) -> None:
        """Call right after the update, before `BlockEnded`."""
        raise NotImplementedError

    def named(self) -> Mapping[int, Hashable]:
        """Return the names of the objects that the heap must not enter, by id."""
        raise NotImplementedError

    def resolve(self, name: Any) -> object:
        """Return this process's object for a name from `named`."""
        raise NotImplementedError

    def owns_gradient(self, tensor: Tensor) -> bool:
        """Return whether the heap must leave `tensor.grad` alone. Other gradients are ordinary heap state."""
        raise NotImplementedError

    def describe(self, storage: UntypedStorage, tensor: Tensor) -> Hashable:
        """Return a small value, made of tuples, str, int and bytes, from which `materialize` gets the storage."""
        raise NotImplementedError

    def materialize(self, description: Any, existing: UntypedStorage | None) -> UntypedStorage:
        """Return the storage for a description. Its contents may arrive later, in `receive`."""
        raise NotImplementedError

    def offer(self, action: ServeState) -> None:
        """Serve the state as it was right after the last update. Any thread; does not block."""
        raise NotImplementedError

    def withdraw(self) -> None:
        """Stop serving. Any thread."""
        raise NotImplementedError

    def begin_restore(self, pages: Sequence[bytes], optimizer: Optimizer, *, final: bool) -> None:
        """Call before `Heap.restore`. `final` is False for a waypoint, which no `receive` follows."""
        raise NotImplementedError

    def receive(self, action: ReceiveState) -> TransferResult:
        """Receive the replica's tensors. Dispatches `CopyStarted`; the caller dispatches `CopyCompleted`."""
        raise NotImplementedError

    def verify_recovery(self) -> str:
        """Return "" or why the last recovery was inexact. Cheap if there was none."""
        raise NotImplementedError
