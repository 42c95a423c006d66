"""Autograd graphs that span a commit point, such as a generator's while the discriminator is updated.

A graph cannot be built. But a replacement that stands at the same call has one of the same shape, which becomes
equal once the tensors that it has saved are.
"""

from __future__ import annotations

import functools
import hashlib
from typing import Any

from keepstep.errors import KeepstepError
from keepstep.transparent.snapshot.modules import namespace_of, per_class

_MAX_NODES = 20_000
#: The result of `pending_graph` for a graph that takes too long to read at every step.
TOO_LARGE: tuple[bytes, list[Any]] = (b"", [])
TOO_LARGE_REASON = (
    f"its autograd graph has more than {_MAX_NODES:,} nodes, so backward() through it would fail after a recovery; "
    "detach it if it is only a running sum"
)
_RAW, _SAVED = "_raw_saved_", "_saved_"
_NOT_PENDING = "keepstep: not pending"  # a key in the `metadata` of a node


@per_class
def _saved_names(cls: type) -> tuple[list[str], list[str]]:
    """Return the names under which a node type saves tensors, and those of its other saved values."""
    names = dir(cls)
    tensors = [name.removeprefix(_RAW) for name in names if name.startswith(_RAW)]
    return tensors, [
        name for name in names if name.startswith(_SAVED) and name.removeprefix(_SAVED) not in tensors
    ]


def pending_graph(root: Any) -> tuple[bytes, list[Any]] | None:
    """Return the digest of a graph's shape, and its saved tensors.

    Returns None if a backward pass has freed part of it, or if hooks have replaced what it has saved.
    """
    numbers, nodes, saved = {root: 0}, [root], []
    shape: list[object] = []
    for node in nodes:
        tensor_names, other_names = _saved_names(type(node))
        try:
            for name in tensor_names:
                slots = getattr(node, _RAW + name)
                for slot in slots if type(slots) is tuple else [slots]:
                    if slot.unpack_hook is not None:
                        return None
                    if (tensor := slot.data) is None:
                        getattr(node, _SAVED + name, None)  # raises if it was freed, and not merely optional
                    else:
                        saved.append(tensor)
                        shape.append((tensor.dtype, tensor.shape, tensor.stride(), tensor.storage_offset()))
            shape += [getattr(node, name) for name in other_names]
        except (AttributeError, RuntimeError):
            return None
        if len(nodes) > _MAX_NODES:
            return TOO_LARGE
        if namespace_of(node):  # the attributes of a custom function's context
            return None
        for following, output in node.next_functions:
            if following is not None and following not in numbers:
                numbers[following] = len(nodes)
                nodes.append(following)
            shape.append((type(node).__name__, numbers.get(following), output))
    return hashlib.sha256(repr(shape).encode()).digest()[:8], saved


def mark_not_pending(root: Any) -> None:
    """Remember that `pending_graph` has returned None. The node holds the mark, because it has no weak references."""
    root.metadata[_NOT_PENDING] = True


def is_marked_not_pending(root: Any) -> bool:
    return _NOT_PENDING in root.metadata


@functools.cache
def _lost_graph() -> Any:
    import torch

    class LostGraph(torch.autograd.Function):
        @staticmethod
        def forward(ctx: Any, anchor: Any, holder: list[Any]) -> Any:
            return holder[0]

        @staticmethod
        def backward(ctx: Any, *gradients: Any) -> Any:
            raise KeepstepError(
                "backward() has reached a tensor that was computed before the last optimizer.step(), and whose "
                "autograd graph was lost with the failed rank. Compute the tensor again after that step."
            )

    return LostGraph


def with_lost_graph(tensor: Any) -> Any:
    """Return `tensor` with a `grad_fn` that raises. As a leaf it would swallow gradients silently."""
    import torch

    with torch.enable_grad():
        return _lost_graph().apply(torch.zeros((), requires_grad=True), [tensor])
