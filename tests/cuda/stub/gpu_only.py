"""CPU versions of the operators for which PyTorch has only a GPU kernel."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch


def _rms_norm_backward(
    gradient: torch.Tensor,
    inputs: torch.Tensor,
    shape: list[int],
    inverse_rms: torch.Tensor,
    weight: torch.Tensor | None,
    wanted: list[bool],
) -> tuple[torch.Tensor | None, torch.Tensor | None]:
    gradient = gradient.to(inverse_rms.dtype)
    normalized = inputs * inverse_rms
    scaled = gradient if weight is None else gradient * weight
    projection = (scaled * normalized).mean(tuple(range(-len(shape), 0)), keepdim=True)
    return (
        ((scaled - normalized * projection) * inverse_rms).to(inputs.dtype) if wanted[0] else None,
        (gradient * normalized).sum_to_size(shape).to(weight.dtype) if wanted[1] else None,
    )


def _product_in_dtype(multiply: Callable[..., torch.Tensor], *arguments: Any, **options: Any) -> torch.Tensor:
    *operands, dtype = arguments
    return multiply(*(operand.to(dtype) for operand in operands), **options)


KERNELS: dict[str, Callable[..., Any]] = {
    "aten::_fused_rms_norm_backward": _rms_norm_backward,
    **{
        f"aten::{name}.{overload}": functools.partial(_product_in_dtype, getattr(torch, name))
        for name in ("mm", "addmm", "bmm", "baddbmm")
        for overload in ("dtype", "dtype_out")
    },
}
