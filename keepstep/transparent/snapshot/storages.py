"""What a snapshot needs from the owner of the tensors' bytes."""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from torch import Tensor, UntypedStorage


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
