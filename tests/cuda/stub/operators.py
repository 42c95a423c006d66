"""Replace PyTorch's CUDA kernels by its CPU kernels, which compute in the stub's device memory.

Allocation, `.item()` and copies between host and device keep their native implementations, so they reach the stub
with the same runtime calls that a GPU would get.
"""

from __future__ import annotations

import contextlib
import ctypes
import threading
import warnings
from collections.abc import Callable, Iterator
from typing import Any

import torch

from tests.cuda.stub.control import library

CPU = torch.device("cpu")
NATIVE = {
    *("empty", "empty_strided", "resize_", "set_", "record_stream", "is_set_to", "is_pinned", "_pin_memory"),
    *("_local_scalar_dense", "_fused_sdp_choice", "_efficientzerotensor", "_foreach_copy_"),
}
INDEXING = {"index", "_index_put_impl_"}  # accept indices on the CPU
# On a GPU, these read their result or its size back to the host.
DATA_DEPENDENT = {torch.Tag.dynamic_output_shape, torch.Tag.data_dependent_output}
PHILOX_INCREMENT = 4

_native_copy = torch.library.get_kernel("aten::copy_", "CUDA")
_overrides = torch.library.Library("aten", "IMPL")
_generator_lock = threading.Lock()


def install() -> None:
    """Override the CUDA kernels. Does not initialize CUDA."""
    library.stub_host_address.restype = ctypes.c_void_p
    library.stub_host_address.argtypes = library.stub_begin_kernel.argtypes = [ctypes.c_void_p]
    kernels = {"aten::copy_": _copy, "aten::_foreach_copy_": _foreach_copy}
    for qualified in torch._C._dispatch_get_registrations_for_dispatch_key("CUDA"):
        namespace, _, rest = qualified.partition("::")
        name, _, overload = rest.partition(".")
        if namespace == "aten" and name not in NATIVE:
            op = getattr(getattr(torch.ops.aten, name), overload or "default")
            if not op.is_view:
                kernels[qualified] = _kernel(name, op)
    with warnings.catch_warnings(action="ignore"):
        for qualified, kernel in kernels.items():
            _overrides.impl(qualified, kernel, "CUDA", allow_override=True)
    torch.backends.cudnn.enabled = False
    torch.backends.cuda.enable_flash_sdp(False)
    torch.backends.cuda.enable_mem_efficient_sdp(False)
    torch.backends.cuda.enable_cudnn_sdp(False)


def _host_view(tensor: torch.Tensor) -> torch.Tensor:
    """A CPU tensor that shares the memory of a CUDA tensor."""
    if not tensor.numel():
        return torch.empty(tensor.shape, dtype=tensor.dtype)
    storage = tensor.untyped_storage()
    address = library.stub_host_address(storage.data_ptr())
    if address is None:
        raise RuntimeError("CUDA stub: a kernel accessed a tensor whose storage was freed")
    alias = torch._C._construct_storage_from_data_pointer(address, CPU, storage.nbytes())
    return torch.empty(0, dtype=tensor.dtype).set_(
        alias, tensor.storage_offset(), tensor.shape, tensor.stride()
    )


def _begin_kernel(index: int) -> None:
    with torch.cuda.device(index):
        if library.stub_begin_kernel(torch._C._cuda_getCurrentRawStream(index)):
            torch.cuda.current_stream().query()  # raises the error as PyTorch reports it


def _wait_for_stream(index: int) -> None:
    """Wait without the GIL. PyTorch's blocking copies release it, but `call_boxed` does not."""
    with torch.cuda.device(index):
        library.stub_wait_for_stream(ctypes.c_void_p(torch._C._cuda_getCurrentRawStream(index)))


def _copy(target: torch.Tensor, source: torch.Tensor, non_blocking: bool = False) -> torch.Tensor:
    with torch._C.DisableTorchFunction():
        if not isinstance(source, torch.Tensor):
            return target.fill_(source)  # the dispatcher unwraps Python numbers
        if not (target.is_cuda and source.is_cuda):
            on_device, on_host = (target, source) if target.is_cuda else (source, target)
            if not (non_blocking and on_host.is_pinned()):
                _wait_for_stream(on_device.device.index)
            return _native_copy.call_boxed(
                torch.DispatchKeySet(torch.DispatchKey.CUDA), target, source, non_blocking
            )
        for index in {target.device.index, source.device.index}:
            _begin_kernel(index)
        _host_view(target).copy_(_host_view(source))
        return target


def _foreach_copy(
    targets: list[torch.Tensor], sources: list[torch.Tensor], non_blocking: bool = False
) -> None:
    for target, source in zip(targets, sources, strict=True):
        target.copy_(source, non_blocking)


class _Launch:
    """Translates the arguments of one operator call to the CPU, and its results back."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._views: dict[int, tuple[torch.Tensor, torch.Tensor]] = {}  # (view, original), by the view's id
        self._devices: set[torch.device] = set()
        self._generator: torch.Generator | None = None

    def to_host(self, value: Any) -> Any:
        if isinstance(value, list | tuple):
            return [self.to_host(item) for item in value]
        if isinstance(value, torch.Tensor):
            if value.is_cuda or (value.dim() and self._name not in INDEXING):
                self._devices.add(value.device)
            view = _host_view(value) if value.is_cuda else value
            self._views[id(view)] = view, value
            return view
        if isinstance(value, torch.device) and value.type == "cuda":
            self._devices.add(torch.device("cuda", torch.cuda._get_device_index(value, optional=True)))
            return CPU
        if isinstance(value, torch.Generator):
            if value.device.type != "cuda":
                raise RuntimeError(f"{self._name}: expected a CUDA generator, got {value.device}")
            self._generator = value
            return None
        return value

    @property
    def device(self) -> torch.device:
        if len(self._devices) > 1:
            raise RuntimeError(f"{self._name}: expected all tensors on the same device, got {self._devices}")
        return next(iter(self._devices))

    def to_device(self, value: Any) -> Any:
        if isinstance(value, list | tuple):
            return type(value)(self.to_device(item) for item in value)
        if not isinstance(value, torch.Tensor):
            return value
        if id(value) in self._views:
            _, result = self._views[id(value)]
            if result.shape == value.shape:
                return result
            result.resize_(value.shape)  # an `out=` argument
        else:
            result = torch.empty_like(value, device=self.device)
        _host_view(result).copy_(value)
        return result

    @contextlib.contextmanager
    def seeded(self) -> Iterator[None]:
        """Make random numbers depend on the CUDA generator's state alone, and advance it."""
        generator = self._generator or torch.cuda.default_generators[self.device.index]
        with _generator_lock:
            saved, offset = torch.get_rng_state(), generator.get_offset()
            torch.default_generator.manual_seed(hash((generator.initial_seed(), offset)) % 2**32)
            generator.set_offset(offset + PHILOX_INCREMENT)
            try:
                yield
            finally:
                torch.set_rng_state(saved)


def _kernel(name: str, op: Any) -> Callable[..., Any]:
    random = torch.Tag.nondeterministic_seeded in op.tags
    data_dependent = not DATA_DEPENDENT.isdisjoint(op.tags)

    tensor_positions = [
        i for i, argument in enumerate(op._schema.arguments) if str(argument.type) == "Tensor"
    ]

    def overload_for(args: tuple[Any, ...]) -> Any:
        """The dispatcher unwraps Python numbers, which then match only the operator's scalar overload."""
        unwrapped = any(isinstance(args[i], int | float | complex) for i in tensor_positions if i < len(args))
        return op.overloadpacket if unwrapped else op

    def reads_back(args: tuple[Any, ...]) -> bool:
        if name == "index":
            return any(index is not None and index.is_cuda and index.dtype == torch.bool for index in args[1])
        return data_dependent

    def run(*args: Any, **kwargs: Any) -> Any:
        with torch._C.DisableTorchFunction():
            launch = _Launch(name)
            host_args = launch.to_host(args)
            host_kwargs = {key: launch.to_host(value) for key, value in kwargs.items()}
            if reads_back(args):
                torch.empty(1, device=launch.device).item()
            _begin_kernel(launch.device.index)
            with launch.seeded() if random else contextlib.nullcontext():
                result = overload_for(args)(*host_args, **host_kwargs)
            if name.startswith("_foreach_") and name.endswith("_"):
                torch.autograd.graph.increment_version(args[0])  # the native kernels do this themselves
            return launch.to_device(result)

    return run
