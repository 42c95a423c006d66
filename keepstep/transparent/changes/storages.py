"""Compares the storages of a checkpoint with those of the new run, and adds new ones to its tensor pages."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

from keepstep.transparent.snapshot.images.fields import ArrayMeta, StorageMeta, TensorMeta
from keepstep.transparent.snapshot.images.nodes import HeapNode, Table, edges, links
from keepstep.transparent.tensors.storages import memory, pages
from keepstep.transparent.tensors.storages.slots import StorageFlag


def storage_of(node: HeapNode) -> Any:
    """Return the description of the storage that holds a node's data, or None."""
    if node.kind == "array":
        return ArrayMeta.of(node).storage
    return node.meta if node.kind == "storage" else None


def is_trained(description: Any) -> bool:
    """Return whether a storage is part of an optimizer's parameters or state."""
    return StorageMeta(description).form == "replica"


def model_tensors(table: Table) -> set[int]:
    """Return the keys of all parameters and buffers, and of the tensors and storages that they consist of."""
    pending = [
        key for key, node in table.items() if node.kind == "tensor" and node.name.endswith("Parameter")
    ]
    for node in filter(is_module_dict, table.values()):
        attributes = edges(node, table)
        for name in ("_parameters", "_buffers"):
            if type(child := attributes.get(("key", name))) is list:
                pending += links(table[child[0]])
    found = set()
    while pending:
        if (key := pending.pop()) not in found and table[key].kind in ("tensor", "storage"):
            found.add(key)
            pending += links(table[key])
    return found


def is_module_dict(node: HeapNode) -> bool:
    """Return whether a node holds the attributes of an `nn.Module`."""
    return node.name == "builtins.dict" and "_parameters" in node.children and "_buffers" in node.children


def shape_of(node: HeapNode) -> tuple[int, ...] | None:
    """Return the shape of a dense or distributed tensor."""
    if node.kind != "tensor":
        return None
    meta = TensorMeta.of(node)
    if meta.form == "dense":
        return meta.geometry.shape
    return meta.wrapper.shape if meta.form == "distributed" else None


class StorageVersions:
    """A snapshot's tensor pages, and the new run's storages by slot. Arguments are descriptions of storages."""

    def __init__(self, saved: tuple[bytes, ...], new_row: Callable[[int], pages.StorageRow]) -> None:
        self._pages = saved
        self._saved, self._new_row = pages.decode(saved), new_row
        self._added: dict[int, pages.StorageRow] = {}

    def is_constant(self, saved: Any, first: Any) -> bool:
        """Return whether the old run has not written a storage since its setup."""
        storage = StorageMeta(saved)
        if storage.slot is None:
            return storage.form in ("bytes", "empty") and saved == first
        return bool(self._saved.rows[storage.slot].flags & StorageFlag.INITIAL)

    def differs(self, saved: Any, new: Any) -> bool:
        """Return whether the new run has built other contents for a constant storage."""
        saved_slot = StorageMeta(saved).slot
        new_slot = StorageMeta(new).slot
        if saved_slot is None or new_slot is None:
            return saved != new
        return _fingerprint(self._saved.rows[saved_slot]) != _fingerprint(self._new_row(new_slot))

    def adopt(self, node: HeapNode) -> HeapNode:
        """Return a node of the new run as the merged snapshot needs it, with a slot of its own for its storage."""
        storage = StorageMeta(storage_of(node))
        if storage.slot is None:
            return node
        slot = self._saved.header["next_slot"] + storage.slot
        self._added[slot] = self._new_row(storage.slot)._replace(slot=slot)
        description = storage.with_slot(slot)
        if node.kind == "storage":
            return node._replace(meta=description)
        return node._replace(meta=ArrayMeta.of(node).with_storage(description))

    def forget_adopted(self) -> None:
        """Prepare for another merge."""
        self._added.clear()

    def merged_pages(self) -> tuple[bytes, ...]:
        """Return the checkpoint's pages with the adopted storages."""
        if not self._added:
            return self._pages
        header = pages.to_page(self._saved.header | {"next_slot": max(self._added) + 1})
        return header, *self._pages[1:], *pages.encode_group(self._added.values(), ())


def _fingerprint(row: pages.StorageRow) -> str:
    if row.content is None or not row.size_bytes:
        return row.fingerprint
    return memory.fingerprints([torch.frombuffer(bytearray().join(row.content), dtype=torch.uint8)])[0]
