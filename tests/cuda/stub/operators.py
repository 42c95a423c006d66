"""Replace PyTorch's CUDA kernels by its CPU kernels, which compute in the stub's device memory.

Allocation, `.item()` and copies between host and device keep their native implementations, so they reach the stub
with the same runtime calls that a GPU would get. A kernel that is captured in a CUDA graph becomes a callback.
"""

from __future__ import annotations

import contextlib
import ctypes
import dataclasses
import threading
import traceback
import warnings
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch.utils._pytree import tree_leaves, tree_map_only

from tests.cuda.stub import generator_writes, gpu_only, recurrent
from tests.cuda.stub.control import library

CPU = torch.device("cpu")
NATIVE = {
    *("empty", "empty_strided", "resize_", "set_", "record_stream", "is_set_to", "is_pinned", "_pin_memory"),
    *("_local_scalar_dense", "_fused_sdp_choice", "_efficientzerotensor", "_foreach_copy_"),
    "_cudnn_init_dropout_state",  # `recurrent` replaces it
}
INDEXING = {"index", "_index_put_impl_"}  # accept indices on the CPU
# On a GPU, these read their result or its size back to the host.
DATA_DEPENDENT = {torch.Tag.dynamic_output_shape, torch.Tag.data_dependent_output}
PHILOX_INCREMENT = 4

_native_copy = torch.library.get_kernel("aten::copy_", "CUDA")
_overrides = {namespace: torch.library.Library(namespace, "IMPL") for namespace in ("aten", "fsdp")}
_generator_lock = threading.Lock()


def install() -> None:
    """Override the CUDA kernels. Does not initialize CUDA."""
    library.stub_host_address.restype = ctypes.c_void_p
    library.stub_host_address.argtypes = library.stub_begin_kernel.argtypes = [ctypes.c_void_p]
    library.stub_is_capturing.argtypes = [ctypes.c_void_p]
    kernels = {"aten::copy_": _copy, "aten::_foreach_copy_": _foreach_copy}
    for qualified in torch._C._dispatch_get_registrations_for_dispatch_key("CUDA"):
        namespace, _, rest = qualified.partition("::")
        name, _, overload = rest.partition(".")
        if (namespace == "aten" and name not in NATIVE) or qualified == "fsdp::chunk_cat_mixed_dtype":
            op = getattr(getattr(getattr(torch.ops, namespace), name), overload or "default")
            if not op.is_view:
                kernels[qualified] = _kernel(name, op)
    with warnings.catch_warnings(action="ignore"):
        for qualified, kernel in kernels.items():
            _overrides[qualified.partition("::")[0]].impl(qualified, kernel, "CUDA", allow_override=True)
        recurrent.install(_kernel)
    generator_writes.install()
    torch.backends.cudnn.enabled = False
    torch.backends.cuda.enable_flash_sdp(False)
    torch.backends.cuda.enable_mem_efficient_sdp(False)
    torch.backends.cuda.enable_cudnn_sdp(False)


@dataclasses.dataclass(slots=True)
class _Pointer:
    """What a kernel knows of a CUDA tensor. It keeps no memory allocated, and has no version counter."""

    address: int
    size_bytes: int
    dtype: torch.dtype
    offset: int
    shape: torch.Size
    strides: tuple[int, ...]

    @classmethod
    def of(cls, tensor: torch.Tensor) -> _Pointer:
        storage = tensor.untyped_storage()
        geometry = (tensor.storage_offset(), tensor.shape, tensor.stride())
        return cls(storage.data_ptr(), storage.nbytes(), tensor.dtype, *geometry)

    def view(self) -> torch.Tensor:
        if not self.shape.numel():
            return torch.empty(self.shape, dtype=self.dtype)
        address = library.stub_host_address(self.address)
        if address is None:
            raise RuntimeError("CUDA stub: a kernel accessed a tensor whose storage was freed")
        alias = torch._C._construct_storage_from_data_pointer(address, CPU, self.size_bytes)
        return torch.empty(0, dtype=self.dtype).set_(alias, self.offset, self.shape, self.strides)


def _host_view(tensor: torch.Tensor) -> torch.Tensor:
    """A CPU tensor that shares the memory of a CUDA tensor."""
    return _Pointer.of(tensor).view()


def _is_capturing(index: int) -> bool:
    return bool(library.stub_is_capturing(torch._C._cuda_getCurrentRawStream(index)))


def _capture_kernel(index: int, compute: Callable[..., object], *arguments: Any) -> None:
    """Make each replay call `compute` with host views of what is at the addresses of the tensors by then."""
    frozen = tree_map_only(
        torch.Tensor, lambda tensor: _Pointer.of(tensor) if tensor.is_cuda else tensor.clone(), arguments
    )

    @ctypes.CFUNCTYPE(ctypes.c_bool)
    def kernel() -> bool:
        try:
            with torch._C.DisableTorchFunction(), torch._C._DisableTorchDispatch(), torch.no_grad():
                compute(*tree_map_only(_Pointer, _Pointer.view, frozen))
        except Exception:
            traceback.print_exc()
            return False
        return True

    # No variable may refer to it, because snapshots cannot see a real graph's contents either.
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(kernel))
    with torch.cuda.device(index):
        stream = ctypes.c_void_p(torch._C._cuda_getCurrentRawStream(index))
        torch.cuda.check_error(library.stub_capture_kernel(stream, kernel) and library.cudaGetLastError())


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
        if _is_capturing(target.device.index):
            _capture_kernel(target.device.index, torch._C.TensorBase.copy_, target, source)
            return target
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
        self.generator: torch.Generator | None = None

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
            self.generator = value
            return None
        return value

    @property
    def device(self) -> torch.device:
        if len(self._devices) > 1:
            raise RuntimeError(f"{self._name}: expected all tensors on the same device, got {self._devices}")
        return next(iter(self._devices))

    def to_device(self, value: Any, *, with_values: bool = True) -> Any:
        if isinstance(value, list | tuple):
            return type(value)(self.to_device(item, with_values=with_values) for item in value)
        if not isinstance(value, torch.Tensor):
            return value
        if id(value) in self._views:
            _, result = self._views[id(value)]
            if result.shape == value.shape:
                return result
            result.resize_(value.shape)  # an `out=` argument
        else:
            result = torch.empty_like(value, device=self.device)
        if with_values:
            _host_view(result).copy_(value)
        return result

    def capture(self, op: Any, args: Any, kwargs: Any, *, is_random: bool, has_results: bool) -> Any:
        """Add the call to the current stream's graph, and return its results, which only a replay computes."""
        results = self._allocate_results(op, args, kwargs) if has_results else None
        index = self.device.index
        generator = self.generator

        def compute(args: Any, kwargs: Any, outputs: Any) -> None:
            with _seeded(generator, index) if is_random else contextlib.nullcontext():
                values = op(*args, **kwargs)
            for output, value in zip(tree_leaves(outputs), tree_leaves(values), strict=True):
                if isinstance(output, torch.Tensor):
                    output.copy_(value)

        on_device = tree_map_only(torch.Tensor, lambda view: self._views[id(view)][1], (args, kwargs))
        _capture_kernel(index, compute, *on_device, results)
        return results

    def _allocate_results(self, op: Any, args: Any, kwargs: Any) -> Any:
        """Find the shapes by computing on constants. A capture has no valid inputs, and must write nothing."""
        constants = []
        for view, original in self._views.values():
            if original.is_cuda:
                view.set_(torch.zeros_like(view))
                constants.append(view)
        with _keeping_host_generator():
            try:
                results = op(*args, **kwargs)
            except RuntimeError:  # zeros are valid indices, but not divisors or probabilities
                torch._foreach_add_(constants, 1)
                results = op(*args, **kwargs)
        return self.to_device(results, with_values=False)


@contextlib.contextmanager
def _keeping_host_generator() -> Iterator[None]:
    with _generator_lock:
        saved = torch.get_rng_state()
        try:
            yield
        finally:
            torch.set_rng_state(saved)


@contextlib.contextmanager
def _seeded(generator: torch.Generator | None, index: int) -> Iterator[None]:
    """Make random numbers depend on the CUDA generator's state alone, and advance it."""
    # A kernel's draw leaves cuDNN's RNN dropout alone. Setting the offset does so only through an alias.
    generator = (generator or torch.cuda.default_generators[index]).graphsafe_get_state()
    with _keeping_host_generator():
        offset = generator.get_offset()
        torch.default_generator.manual_seed(hash((generator.initial_seed(), offset)) % 2**32)
        generator.set_offset(offset + PHILOX_INCREMENT)
        yield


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
            index = launch.device.index
            overload = gpu_only.KERNELS.get(op.name()) or overload_for(args)
            if _is_capturing(index):
                has_results = bool(op._schema.returns)
                result = launch.capture(
                    overload, host_args, host_kwargs, is_random=random, has_results=has_results
                )
            else:
                _begin_kernel(index)
                with _seeded(launch.generator, index) if random else contextlib.nullcontext():
                    result = overload(*host_args, **host_kwargs)
                result = launch.to_device(result)
            if name.startswith("_foreach_") and name.endswith("_"):
                torch.autograd.graph.increment_version(args[0])  # the native kernels do this themselves
            return result

    return run
