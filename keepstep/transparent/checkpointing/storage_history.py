"""Tell from a commit point's snapshot which tensors training has changed, and what they held."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from keepstep.transparent.tensors import TensorState
from keepstep.transparent.tensors.storages import pages
from keepstep.transparent.tensors.storages.layout import has_storage
from keepstep.transparent.tensors.storages.pages import StorageRow
from keepstep.transparent.tensors.storages.slots import StorageFlag
from keepstep.worker.tensors.tensors import local_tensor


def storage_id(tensor: Tensor) -> int:
    """Identify the memory that a tensor shares with its views."""
    local = local_tensor(tensor)
    return id(local.untyped_storage() if has_storage(local) else tensor)


class StorageHistory:
    """This worker's storages as of its snapshot `tensor_pages`. Use it within `StateServing.served_tensors`."""

    def __init__(self, tensors: TensorState, tensor_pages: Sequence[bytes]) -> None:
        self._slot_of = tensors.capture.slot_of
        self._layout = tensors.layout
        decoded = pages.decode(tensor_pages)
        self._rows = decoded.rows
        self._gradient_slots = {slot for _, slot, *_ in decoded.header["gradients"]}

    def belongs_to_optimizer(self, tensor: Tensor) -> bool:
        return self._layout is not None and storage_id(tensor) in self._layout.by_storage

    def is_gradient(self, tensor: Tensor) -> bool:
        """Return whether the snapshot holds the tensor's storage as that of a parameter's gradient."""
        local = local_tensor(tensor)
        return has_storage(local) and self._slot_of(local.untyped_storage()) in self._gradient_slots

    def has_committed_value(self, tensor: Tensor) -> bool:
        """Return whether a save gets the tensor as of the commit point, although the script has run on."""
        local = local_tensor(tensor)
        return (
            not has_storage(local)
            or not local.numel()
            or self.belongs_to_optimizer(local)
            or self._row(local) is not None
        )

    def may_have_changed(self, tensor: Tensor) -> bool:
        """Return False only if a tensor is known to be as it was at the first commit point.

        A snapshot stores a small CPU tensor by value and keeps no history of it.
        """
        local = local_tensor(tensor)
        if not has_storage(local):  # a subclass, such as a quantized weight, wraps plain tensors
            return any(
                self.may_have_changed(inner) for inner in vars(local).values() if type(inner) is Tensor
            )
        row = self._row(local)
        return local.untyped_storage().nbytes() > 0 and (row is None or not row.flags & StorageFlag.INITIAL)

    def content(self, tensor: Tensor) -> Tensor | None:
        """Return the bytes of a plain tensor's storage, if they are part of the snapshot."""
        row = self._row(local_tensor(tensor))
        if row is None or row.content is None or not row.size_bytes:
            return None
        return torch.frombuffer(bytearray().join(row.content), dtype=torch.uint8)

    def lacks_tensors_of(self, tensor_pages: Sequence[bytes]) -> bool:
        """Return whether another rank's snapshot has more storages that training writes in place."""
        own, theirs = (
            sum(bool(row.flags & StorageFlag.CHANGING) for row in rows.values())
            for rows in (self._rows, pages.decode(tensor_pages).rows)
        )
        return theirs > own

    def _row(self, local: Tensor) -> StorageRow | None:
        slot = self._slot_of(local.untyped_storage())
        return None if slot is None else self._rows.get(slot)
