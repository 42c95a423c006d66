"""Model cuDNN's LSTM, GRU and RNN, whose dropout has a state of its own, after `get_dropout_state` in RNN.cpp."""

from __future__ import annotations

import ctypes
import functools
import platform
from collections.abc import Callable
from typing import Any

import torch

STATE_BYTES = 2 << 20
_SEED_BYTES = 8
# Of `no_reset_rnn_state_` in `CUDAGeneratorImpl`. The flag is the real one, so PyTorch's own code clears it.
_FLAG_OFFSET = {"x86_64": 0x58, "aarch64": 0x60}[platform.machine()]

_library = torch.library.Library("aten", "IMPL")
_stub_library = torch.library.Library("cuda_stub", "DEF")
_stub_library.define("dropout_mask(Tensor like, float probability, Tensor state) -> Tensor")


def install(kernel_for: Callable[[str, Any], Callable[..., Any]]) -> None:
    """Override the recurrent operators. `kernel_for` makes a CUDA kernel from an operator's name and CPU kernel."""
    _stub_library.impl("dropout_mask", _draw_mask, "CPU")
    _stub_library.impl(
        "dropout_mask", kernel_for("dropout_mask", torch.ops.cuda_stub.dropout_mask.default), "CUDA"
    )
    _library.impl("_cudnn_init_dropout_state", _new_state, "CUDA", allow_override=True)
    # Only the dispatcher refers to the buffers, because snapshots cannot see PyTorch's C++ cache either.
    buffers: dict[int, torch.Tensor] = {}
    for name in ("lstm", "gru", "rnn_tanh", "rnn_relu"):
        for overload in ("input", "data"):
            op = getattr(getattr(torch.ops.aten, name), overload)
            for key in ("AutogradCUDA", "CUDA"):
                _library.impl(f"{name}.{overload}", functools.partial(_run, op, buffers), key)


def _contents(generator: torch.Generator) -> torch.Tensor:
    words = torch.empty(STATE_BYTES // _SEED_BYTES, dtype=torch.int64, device="cpu")
    return words.random_(generator=generator).view(torch.uint8)


def _new_state(probability: float, is_training: bool, seed: int, *, device: Any, **_: Any) -> torch.Tensor:
    return _contents(torch.Generator().manual_seed(seed)).to(device)


def _draw_mask(like: torch.Tensor, probability: float, state: torch.Tensor) -> torch.Tensor:
    """Return a mask that depends on all of `state` and on nothing else, and advance `state` in place."""
    generator = torch.Generator().manual_seed(int(state.view(torch.int64).sum()))
    state.copy_(_contents(generator))
    return torch.empty_like(like).bernoulli_(1 - probability, generator=generator) / (1 - probability)


def _dropout_state(
    buffers: dict[int, torch.Tensor], probability: float, device: torch.device
) -> torch.Tensor:
    """Return the GPU's buffer. It is replaced first if the default generator has been seeded or set."""
    generator = torch.cuda.default_generators[device.index]
    flag = ctypes.c_bool.from_address(generator._cdata + _FLAG_OFFSET)
    is_seed_due = not flag.value
    flag.value = True
    if is_seed_due or device.index not in buffers:
        seed = torch.empty((), dtype=torch.int64, device=device).random_(generator=generator).item()
        create = torch.ops.aten._cudnn_init_dropout_state.default
        buffers[device.index] = create(probability, True, seed, dtype=torch.uint8, device=device)
    return buffers[device.index]


def _run(
    op: Any, buffers: dict[int, torch.Tensor], values: torch.Tensor, *arguments: Any
) -> tuple[torch.Tensor, ...]:
    """Compute one layer at a time from elementary operators, with the dropout between them."""
    from torch._decomp import decomposition_table

    is_packed = op._overloadname == "data"
    sizes = arguments[:is_packed]
    hidden, weights, has_biases, layers, probability, is_training, is_bidirectional, *order = arguments[
        is_packed:
    ]
    state = _dropout_state(buffers, probability, values.device) if is_training and probability > 0 else None
    directions = 1 + is_bidirectional
    weights_per_layer = len(weights) // layers
    finals = []
    for layer in range(layers):
        if layer and state is not None:
            values = values * torch.ops.cuda_stub.dropout_mask(values.detach(), probability, state)
        rows = slice(layer * directions, (layer + 1) * directions)
        own_hidden = hidden[rows] if isinstance(hidden, torch.Tensor) else [part[rows] for part in hidden]
        own_weights = weights[layer * weights_per_layer : (layer + 1) * weights_per_layer]
        options = (has_biases, 1, 0.0, is_training, is_bidirectional, *order)
        values, *final = decomposition_table[op](values, *sizes, own_hidden, own_weights, *options)
        finals.append(final)
    return values, *map(torch.cat, zip(*finals, strict=True))
