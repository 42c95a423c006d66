"""What a snapshot needs from the owner of the tensors' bytes."""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Set
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from keepstep.worker.process.columns import where

if TYPE_CHECKING:
    from torch import Tensor, UntypedStorage


class OptimizerIds(NamedTuple):
    """The ids of the objects about which a `StorageStore` has nothing new to say, for as long as it returns this tuple.

    Attributes:
        storages: Storages that stay alive and keep their descriptions, for which `describe` needs no tensors.
        parameters: Tensors for which `owns_gradient` is True.
    """

    storages: Set[int] = frozenset()
    parameters: Set[int] = frozenset()


NO_OPTIMIZERS = OptimizerIds()


class StorageStore(Protocol):
    """Keeps the bytes of storages. The heap keeps the Tensor objects that view them.

    Names and descriptions are plain values: None, bool, int, float, str, bytes and tuples of these.
    """

    def named(self) -> Mapping[int, Hashable]:
        """Return `id(obj) -> name` for the objects that the heap must not enter. Called once per capture."""

    def resolve(self, name: Any) -> object:
        """Return this process's object of that name."""

    def owns_gradient(self, tensor: Tensor) -> bool:
        """Return whether the heap must leave `tensor.grad` alone, if that is dense."""

    def describe(self, storage: UntypedStorage, tensor: Tensor, *aliases: Tensor) -> Hashable:
        """Return a small value from which `materialize` gets the storage back.

        Called once per capture for each reachable storage, with the tensors that view it. A large
        numpy array arrives as a uint8 tensor over its memory, and as the same storage in every capture.
        """

    def describe_all(self, storages: list[UntypedStorage], viewers: list[list[Tensor]]) -> list[Hashable]:
        """Return the result of `describe` for each storage and the tensors at its position in `viewers`."""
        return [self.describe(storage, *tensors) for storage, tensors in zip(storages, viewers, strict=True)]

    def optimizer_ids(self) -> OptimizerIds:
        """Return the objects that a capture need not ask about one by one."""
        return NO_OPTIMIZERS

    def assumed_arrays(self) -> tuple[Hashable, ...]:
        """After a capture: return the descriptions of NumPy's storages in which it might have overlooked a write."""

    def is_assumed_constant(self, description: Any) -> bool:
        """During a restore: return whether the captured process might have overlooked a write to the storage."""

    def materialize(self, description: Any, existing: UntypedStorage | None) -> UntypedStorage:
        """Return the described storage. Its contents may arrive later.

        Args:
            description: What `describe` returned in the captured process.
            existing: This process's storage at the same path. It must be filled in place and returned if it
                has the right size, because native code and numpy arrays may point into it.
        """


class OutsideOptimizers:
    """Selects from a list, whose items go with `storages`, those whose storages are no optimizer's."""

    def __init__(self, storages: list[Any], store: StorageStore) -> None:
        self._ids = store.optimizer_ids()
        self._mask = [id(storage) not in self._ids.storages for storage in storages]

    def is_current(self, store: StorageStore) -> bool:
        """Return whether the optimizers still have the same storages."""
        return store.optimizer_ids() is self._ids

    def select(self, items: list[Any]) -> list[Any]:
        return where(items, self._mask)
