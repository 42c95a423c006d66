"""The encoding of `StepValues` in a worker's segment. Its largest size must fit `WorkerSegment.write_step_values`."""

from __future__ import annotations

import struct
from array import array

from keepstep.core.repeated_step import SiteValue, StepValues

_HEAD = struct.Struct("=HH?d")  # the numbers of batches and losses, `is_truncated` and `loss_scale`
_ENTRY = struct.Struct("=Id")


def pack_step_values(values: StepValues) -> bytes:
    """Encode `values`. Gradients are rounded to float32."""
    head = _HEAD.pack(len(values.batches), len(values.losses), values.is_truncated, values.loss_scale)
    entries = [_ENTRY.pack(*entry) for entry in (*values.batches, *values.losses)]
    return b"".join((head, *entries, array("f", values.gradients).tobytes()))


def unpack_step_values(data: bytes) -> StepValues:
    """Decode the result of `pack_step_values`."""
    batches, losses, is_truncated, loss_scale = _HEAD.unpack_from(data)
    end = _HEAD.size + (batches + losses) * _ENTRY.size
    entries = [SiteValue(*entry) for entry in _ENTRY.iter_unpack(data[_HEAD.size : end])]
    return StepValues(
        batches=entries[:batches],
        losses=entries[batches:],
        gradients=array("f", data[end:]).tolist(),
        loss_scale=loss_scale,
        is_truncated=is_truncated,
    )
