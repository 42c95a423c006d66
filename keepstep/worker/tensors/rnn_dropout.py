"""The state of cuDNN's dropout between the layers of an LSTM, GRU or RNN, which no generator's state includes.

PyTorch keeps it in one buffer per GPU, in a C++ cache, and each training pass advances it in place. A pass first
replaces the buffer, with a seed that it draws from the GPU's default generator, if that generator has been seeded or
set since the last pass. A flag in the generator says so. Python can reach neither, so the buffer is taken from the
operator that creates it, and the flag from the generator's memory. See `get_dropout_state` in PyTorch's RNN.cpp.
"""

from __future__ import annotations

import ctypes
import functools
import gc
import sys
import warnings
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

_OPERATOR = "_cudnn_init_dropout_state"
_WORD_BYTES = ctypes.sizeof(ctypes.c_void_p)
_MAX_GENERATOR_BYTES = 256
_MAX_NAMED_LAYERS = 3
_UNREACHABLE = (
    "the state of cuDNN's dropout in {layers} cannot be restored with PyTorch {version}, so a recovery would draw "
    "other masks. Use RNNs of one layer each, with nn.Dropout between them"
)
_NOT_LOADED = (
    "the saved state of cuDNN's dropout in {layers} does not fit this GPU or cuDNN, and was seeded anew"
)
_COMPILED_LATE = (
    "torch.compile has compiled again after the first step. Each compilation seeds cuDNN's dropout in {layers} anew, "
    "and a replacement compiles at other times. Use RNNs of one layer each, with nn.Dropout between them"
)


class _Tracker:
    """What this process has learned about the dropout.

    Attributes:
        buffers: The buffer that PyTorch uses, by the index of its GPU.
        library: Keeps the operator's interception registered. None unless that has succeeded.
        has_other_flag: Whether the byte that should be the flag has not behaved like it.
        has_load_failed: Whether a restore has left out the buffer's contents.
        first_compilations: The result of `_count_compilations` in the first step.
    """

    def __init__(self) -> None:
        self.buffers: dict[int, Tensor] = {}
        self.library: torch.library.Library | None = None
        self.has_other_flag = False
        self.has_load_failed = False
        self.first_compilations: int | None = None


_tracker = _Tracker()


@functools.cache
def watch() -> None:
    """Note each new buffer from now on. Does not initialize CUDA, and adds nothing to other operators."""
    if torch.version.cuda is None:
        return
    try:
        original = torch.library.get_kernel(f"aten::{_OPERATOR}", "CUDA")
        library = torch.library.Library("aten", "IMPL")
        with warnings.catch_warnings(action="ignore"):  # about overriding a kernel
            library.impl(
                _OPERATOR, _noting_buffer(original.call_boxed), "CUDA", with_keyset=True, allow_override=True
            )
    except Exception:  # `why_unrestorable` reports this, if the script has such a layer
        return
    _tracker.library = library


def _noting_buffer(kernel: Callable[..., Tensor]) -> Callable[..., Tensor]:
    def init_dropout_state(*args: Any, **kwargs: Any) -> Tensor:
        buffer = kernel(*args, **kwargs)
        if _OPERATOR in sys._getframe(1).f_code.co_names:  # a direct caller keeps the buffer for itself
            return buffer
        if _is_seeded(buffer.device.index):  # an RNN has just set the flag
            _tracker.buffers[buffer.device.index] = buffer
        else:
            _tracker.has_other_flag = True
        return buffer

    return init_dropout_state


@functools.cache
def _flag_offset() -> int | None:
    """Return where a CUDA generator has its flag, which follows the pointer to its seed and offset."""
    try:
        probe, other = torch.Generator("cuda"), torch.Generator("cuda")
        own = probe.graphsafe_get_state()
        address = probe._cdata  # type: ignore[attr-defined]
        for offset in range(0, _MAX_GENERATOR_BYTES, _WORD_BYTES):
            word = ctypes.c_void_p.from_address(address + offset)
            before = word.value
            probe.graphsafe_set_state(other)
            is_pointer = word.value != before
            probe.graphsafe_set_state(own)
            if is_pointer:
                flag_offset = offset + _WORD_BYTES
                return None if ctypes.c_uint8.from_address(address + flag_offset).value else flag_offset
    except (AttributeError, RuntimeError):
        pass
    return None


def _flag(index: int) -> ctypes.c_uint8 | None:
    """Return a view of the byte that is 1 while the buffer stays in use, and 0 if the next pass replaces it."""
    if (offset := _flag_offset()) is None or _tracker.has_other_flag:
        return None
    generator: Any = torch.cuda.default_generators[index]
    return ctypes.c_uint8.from_address(generator._cdata + offset)


def _is_seeded(index: int) -> bool | None:
    flag = _flag(index)
    return None if flag is None else flag.value == 1


def is_used() -> bool:
    """Return whether this process has trained an RNN with cuDNN's dropout."""
    return bool(_tracker.buffers)


def live_buffer() -> Tensor | None:
    """Return the current GPU's buffer itself, if it has one. A CUDA graph uses it even while a new seed is due."""
    return _tracker.buffers.get(torch.cuda.current_device()) if _tracker.buffers else None


def is_seed_due(index: int) -> bool:
    """Return whether the next training pass on a GPU replaces its buffer."""
    return index not in _tracker.buffers or not _is_seeded(index)


def cancel_seed(index: int) -> None:
    """Keep a GPU's buffer in use, although its generator has been set. Call only if it has a buffer."""
    if (flag := _flag(index)) is not None:
        flag.value = 1


def load(contents: Tensor) -> bool:
    """Fill the current GPU's buffer, and return whether that was possible. This may draw from its generator."""
    if live_buffer() is None:
        with torch.no_grad():
            layer = nn.RNN(1, 1, num_layers=2, dropout=0.5, device="cuda", dtype=torch.float32)
            layer(torch.zeros(1, 1, 1, device="cuda", dtype=torch.float32))
    buffer = live_buffer()
    if buffer is None or buffer.numel() != contents.numel():  # the size depends on the model of the GPU
        _tracker.has_load_failed = True
        return False
    # In place, because CUDA graphs have its address. The storage has no version that autograd would check.
    buffer.untyped_storage().copy_(contents.untyped_storage())
    return True


def why_unrestorable() -> str | None:
    """Return why a recovery may draw other masks, naming the layers. Call in each step, after its backward pass."""
    if not torch.cuda.is_initialized():
        return None
    index = torch.cuda.current_device()
    is_seeded = _is_seeded(index)
    if is_seeded is None or (is_seeded and index not in _tracker.buffers):
        layers = _name_layers()
        return _UNREACHABLE.format(layers=layers, version=torch.__version__) if layers else None
    if _tracker.has_load_failed:
        return _NOT_LOADED.format(layers=_name_layers() or "an RNN")
    compilations = _count_compilations()
    if _tracker.first_compilations is None:
        _tracker.first_compilations = compilations
    if _tracker.buffers and compilations != _tracker.first_compilations:
        return _COMPILED_LATE.format(layers=_name_layers() or "an RNN")
    return None


def _count_compilations() -> int:
    """Count the frames that Dynamo has worked on. It saves and sets the generators around each."""
    counters = getattr(sys.modules.get("torch._dynamo.utils"), "counters", {})
    return int(counters.get("frames", {}).get("total", 0))


@functools.cache
def _name_layers() -> str | None:
    """List the layers on GPUs that have this dropout, like `Tagger.encoder (LSTM)`. Searches the whole heap."""
    modules = [found for found in gc.get_objects() if issubclass(type(found), nn.Module)]
    names = {
        id(child): f"{type(parent).__name__}.{name} ({type(child).__name__})"
        for parent in modules
        for name, child in vars(parent).get("_modules", {}).items()
    }
    layers = sorted(
        {names.get(id(module), type(module).__name__) for module in modules if _has_dropout(module)}
    )
    more = f" and {len(layers) - _MAX_NAMED_LAYERS} more" if len(layers) > _MAX_NAMED_LAYERS else ""
    return ", ".join(layers[:_MAX_NAMED_LAYERS]) + more or None


def _has_dropout(module: nn.Module) -> bool:
    if not isinstance(module, nn.RNNBase) or not module.dropout:
        return False
    return any(weight.is_cuda for weight in module.parameters())
