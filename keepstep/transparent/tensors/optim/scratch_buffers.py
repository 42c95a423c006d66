"""The buffers that a library overwrites after a commit point before it reads them. Nothing needs to keep their bytes.

These are the largest tensors of a ZeRO job: each rank has the whole model's, and they change at every step. A kernel's
reads cannot be observed, so integrations list them, by the method from which the library calls `optimizer.step()`. A drill
runs with the stale bytes of its warm-up, and so fails if a release of the library does read them.

If an optimizer's parameters are views of such a buffer, the parts that are still needed must hold just those and padding.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from types import CellType, FrameType
from typing import Any

from torch import Tensor
from torch.optim.optimizer import Optimizer, _global_optimizer_post_hooks

from keepstep.transparent.process import cpython
from keepstep.transparent.tensors.optim.optimizers import updated_by

SCRATCH = "scratch"  # the kind of such a storage's description

ByteRanges = list[tuple[int, int]]
ScratchBuffers = Iterator[tuple[Tensor, Sequence[Tensor]]]  # each with the parts of it that are still needed


#: By `module:Class.method`: a function of that method's `self`, and of the ids of the parameters being updated.
CALLERS: dict[str, Callable[[Any, set[int]], ScratchBuffers]] = {}


def find(stack: Sequence[FrameType], optimizer: Optimizer) -> dict[int, ByteRanges]:
    """Return the scratch storages at a commit point by id, each with the byte ranges that are still needed."""
    found: dict[int, ByteRanges] = {}
    for frame in stack:
        buffers = CALLERS.get(f"{frame.f_globals.get('__name__')}:{frame.f_code.co_qualname}")
        if buffers is None or _may_run_script(optimizer):
            continue
        (caller,) = cpython.read_slots(frame, 1)  # `f_locals` would keep deleted tensors alive
        caller = caller.cell_contents if type(caller) is CellType else caller
        # A subclass may read more, and a release with other attributes keeps all its bytes too.
        if type(caller).__module__.startswith(frame.f_globals["__package__"] + "."):
            with contextlib.suppress(AttributeError, LookupError, TypeError, ValueError):
                found |= {
                    id(buffer.untyped_storage()): [_byte_range(part, buffer) for part in needed]
                    for buffer, needed in buffers(caller, updated_by(optimizer))
                    if 0 < buffer.nbytes == buffer.untyped_storage().nbytes()
                }
    return found


def _may_run_script(optimizer: Optimizer) -> bool:
    """Return whether a hook could read the buffers before the library has filled them."""
    return bool(getattr(optimizer, "_optimizer_step_post_hooks", None) or _global_optimizer_post_hooks)


def _byte_range(part: Tensor, buffer: Tensor) -> tuple[int, int]:
    if part.untyped_storage() is not buffer.untyped_storage() or not part.is_contiguous():
        raise ValueError("the tensor is not a range of its buffer")
    start = int(part.storage_offset()) * part.itemsize
    return start, start + part.nbytes
