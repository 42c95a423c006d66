"""Find the factor by which clipping and unscaling have multiplied gradients, from samples."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

_SAMPLES = 64  # per pair of tensors
_NEIGHBORS = 3  # representable values tried on each side of the estimate


def scaled(values: Tensor, factor: float) -> Tensor:
    """Return `values` times `factor`. A replay must round in the same way."""
    return values if factor == 1.0 else values * factor


def find_factor(pairs: Sequence[tuple[Tensor, Tensor]]) -> float | None:
    """Return the factor that best turns each first tensor into the second. The caller must verify it.

    The tensors are flat, and share a dtype and a device, for which the host waits once.

    Returns:
        None if the samples suit any factor, as zeros do.
    """
    strided = [one[:: max(1, one.numel() // _SAMPLES)] for side in zip(*pairs, strict=True) for one in side]
    before, after = torch.cat(strided).cpu().chunk(2)
    if not before.is_floating_point():
        return 1.0
    if torch.equal(before, after):
        return 1.0 if before.any() else None
    ratios = after.double() / before.double()
    ratios = ratios[ratios.isfinite()]
    if not ratios.numel():
        return None
    best, most_matches = 1.0, int((before == after).sum())
    for candidate in filter(math.isfinite, _candidates(ratios.median(), before.dtype)):
        if (matches := int((scaled(before, candidate) == after).sum())) > most_matches:
            best, most_matches = candidate, matches
        if most_matches == before.numel():
            break
    return best


def _candidates(estimate: Tensor, gradients_dtype: torch.dtype) -> Iterator[float]:
    """Yield the numbers near `estimate`. The factor has the gradients' dtype, or is a float32 if they are narrower."""
    for dtype in dict.fromkeys((gradients_dtype, torch.promote_types(gradients_dtype, torch.float32))):
        lower = upper = estimate.to(dtype)
        yield lower.item()
        for _ in range(_NEIGHBORS):
            lower = torch.nextafter(lower, lower.new_tensor(-math.inf))
            upper = torch.nextafter(upper, upper.new_tensor(math.inf))
            yield lower.item()
            yield upper.item()
