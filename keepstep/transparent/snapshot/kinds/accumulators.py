"""The kind for autograd nodes that a script keeps, usually to hook the accumulation of a parameter's gradient."""

from __future__ import annotations

import sys
import weakref
from collections.abc import Sequence
from typing import Any

from keepstep.transparent.snapshot.images.fields import AccumulatorChildren
from keepstep.transparent.snapshot.images.nodes import HeapNode
from keepstep.transparent.snapshot.kinds.base import (
    CaptureContext,
    Description,
    ObjectKind,
    RestoreContext,
    process_local,
)
from keepstep.transparent.snapshot.layout import layout_of
from keepstep.transparent.snapshot.modules import namespace_of, type_name


def _handle_class() -> Any:
    return sys.modules["torch.utils.hooks"].RemovableHandle


def _hook_dicts(node: Any) -> list[dict[int, Any]]:
    """Return the dicts of a node's pre-hooks and hooks. Only the handle of a new hook leads to them."""
    handles = _handle_class()
    next_id, dicts = handles.next_id, []
    for register in (node.register_prehook, node.register_hook):
        handle = register(_no_hook)
        dicts.append(handle.hooks_dict_ref())
        handle.remove()
    handles.next_id = next_id
    return dicts


def _no_hook(*gradients: object) -> None:
    return None


class Accumulators(ObjectKind):
    """An `AccumulateGrad` node, with its tensor and its two dicts of hooks.

    Any other node is part of a graph, which a replacement has built for itself.
    """

    def stamps(self, objects: list[Any], capture: CaptureContext) -> list[Any] | None:
        if type(objects[0]).__name__ != "AccumulateGrad":
            return None
        # A node keeps its dicts of hooks for life. It has one `metadata` dict, which tells it from a successor at
        # its address. The stamp keeps that dict alive, so the dict must hold nothing.
        metadata = [node.metadata for node in objects]
        if any(metadata):
            return None
        capture.held.append(tensors := [node.variable for node in objects])
        return list(zip(map(id, tensors), map(id, metadata), metadata, strict=True))

    def describe(self, obj: Any, capture: CaptureContext) -> Description:
        if type(obj).__name__ != "AccumulateGrad":
            return process_local(obj)
        return Description("accumulator", type_name(type(obj)), None, [obj.variable, *_hook_dicts(obj)])

    def needs(self, node: HeapNode) -> Sequence[Any]:
        return [AccumulatorChildren.of(node).tensor]

    def create(self, node: HeapNode, existing: Any, restore: RestoreContext) -> Any:
        tensor = restore.value(AccumulatorChildren.of(node).tensor)
        if existing is not None and existing.variable is tensor:
            return existing
        required = tensor.requires_grad
        tensor.requires_grad_(True)  # the script may have frozen it since
        accumulator = sys.modules["torch"].autograd.graph.get_gradient_edge(tensor).node
        tensor.requires_grad_(required)
        return accumulator

    def finish(self, obj: Any, node: HeapNode, restore: RestoreContext) -> None:
        for child, own in zip(AccumulatorChildren.of(node).hook_dicts, _hook_dicts(obj), strict=True):
            if (hooks := restore.value(child)) is own:
                continue
            # A node cannot be given another dict, so its own takes the place of the one that was built.
            layout = layout_of(type(own))
            assert layout is not None
            layout.fill(own, layout.head(hooks), layout.items(hooks))
            restore.built[child[0]] = own
            if weakref.getweakrefcount(hooks):
                _redirect_handles(hooks, own, restore)


def _redirect_handles(old: object, new: object, restore: RestoreContext) -> None:
    handles = _handle_class()
    for handle in restore.built.values():
        if type(handle) is handles and namespace_of(handle)["hooks_dict_ref"]() is old:
            handle.hooks_dict_ref = weakref.ref(new)
