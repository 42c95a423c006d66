"""`SkippedKernels`, which lets a process on the CUDA stub work with gigabytes of tensors, by computing nothing.

Each operator only allocates its results. Nothing writes the stub's device memory, so every element is zero.
"""

from __future__ import annotations

import functools
import threading
import time
import warnings
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves, tree_map_only

from benchmarks.support.kernel_costs import KernelCost, cost_of
from benchmarks.workloads.host_clock import HostClock
from tests.cuda.stub import operators

_NO_KERNEL = KernelCost(launches=0, moved_bytes=0)


class _Call(NamedTuple):
    """What is known about all calls with one signature. Working it out each time would evict the caller's caches.

    Attributes:
        written: The positions or keywords of the arguments that the operator writes.
        shapes: Its results, on the meta device.
    """

    written: list[int | str]
    shapes: list[Tensor]
    returns_list: bool
    cost: KernelCost
    is_awaited: bool


class SkippedKernels:
    """Replaces every CUDA kernel that the stub emulates, for the rest of the process.

    Args:
        clock: Does not count the replacements. The dispatcher's call of one stands for a real launch.
        on_launch: Gets the cost of each operator on the training thread, and whether the host then waits for the GPU.
    """

    def __init__(self, clock: HostClock, on_launch: Callable[[KernelCost, bool], None]) -> None:
        self._clock = clock
        self._on_launch = on_launch
        self._calls: dict[object, _Call] = {}
        self._library = torch.library.Library("aten", "IMPL")
        kernels: dict[str, Callable[..., Any]] = {}
        for qualified in torch._C._dispatch_get_registrations_for_dispatch_key("CUDA"):
            namespace, _, rest = qualified.partition("::")
            name, _, overload = rest.partition(".")
            if namespace == "aten" and name not in operators.NATIVE:
                op = getattr(getattr(torch.ops.aten, name), overload or "default")
                if not op.is_view:
                    kernels[qualified] = functools.partial(self._skip, op)
        kernels["aten::_foreach_copy_"] = functools.partial(self._skip, torch.ops.aten._foreach_copy_.default)
        kernels["aten::copy_"] = self._copy
        kernels["aten::_local_scalar_dense"] = self._item
        kernels["aten::equal"] = self._equal
        with warnings.catch_warnings(action="ignore"):
            for qualified, kernel in kernels.items():
                self._library.impl(qualified, self._hidden(kernel), "CUDA", allow_override=True)
        # The stub's events are complete at once. On a GPU, a thread that asks for one would have to wait for it.
        for owner, name in (
            (torch.cuda, "synchronize"),
            (torch.cuda.Stream, "synchronize"),
            (torch.cuda.Event, "synchronize"),
            (torch.cuda.Event, "query"),
        ):
            setattr(owner, name, self._awaiting(getattr(owner, name)))

    def _hidden(self, kernel: Callable[..., Any]) -> Callable[..., Any]:
        def run(*args: Any, **kwargs: Any) -> Any:
            began_s = time.thread_time()
            with torch._C.DisableTorchFunction():
                result, cost, is_awaited = kernel(*args, **kwargs)
            self._clock.hide_cpu(time.thread_time() - began_s)
            self._note(cost, is_awaited)
            return result

        return run

    def _awaiting(self, function: Callable[..., Any]) -> Callable[..., Any]:
        def wait(*args: Any, **kwargs: Any) -> Any:
            self._note(_NO_KERNEL, True)
            return function(*args, **kwargs)

        return wait

    def _note(self, cost: KernelCost, is_awaited: bool) -> None:
        if threading.current_thread() is threading.main_thread():
            self._on_launch(cost, is_awaited)

    # Each of these returns the operator's result, its cost, and whether the host waits for it.

    def _skip(self, op: Any, *args: Any, **kwargs: Any) -> tuple[Any, KernelCost, bool]:
        key = (op, _signature(args), tuple(kwargs), _signature(tuple(kwargs.values())))
        if (call := self._calls.get(key)) is None:
            call = self._calls[key] = _describe(op, args, kwargs)
        written = [args[place] if isinstance(place, int) else kwargs[place] for place in call.written]
        result: Any = None
        if not call.shapes:
            torch.autograd.graph.increment_version(
                tree_leaves(written)
            )  # the native kernels do this themselves
        elif written:
            result = [
                tensor if tensor.shape == like.shape else tensor.resize_(like.shape)
                for tensor, like in zip(written, call.shapes, strict=True)
            ]
        else:
            result = [torch.empty_like(like, device="cuda") for like in call.shapes]
        if result is not None and not call.returns_list:
            result = result[0] if len(result) == 1 else tuple(result)
        return result, call.cost, call.is_awaited

    def _copy(self, target: Tensor, source: Any, non_blocking: bool = False) -> tuple[Any, KernelCost, bool]:
        cost = KernelCost(launches=1, moved_bytes=2 * target.nbytes)
        if not isinstance(source, Tensor) or source.is_cuda == target.is_cuda:
            return target, cost, False
        if source.is_cuda:
            target.zero_()
        on_host = target if source.is_cuda else source
        return target, cost, not (non_blocking and on_host.is_pinned())

    def _item(self, tensor: Tensor) -> tuple[Any, KernelCost, bool]:
        return torch.zeros((), dtype=tensor.dtype).item(), _NO_KERNEL, True

    def _equal(self, first: Tensor, second: Tensor) -> tuple[Any, KernelCost, bool]:
        cost = cost_of(torch.ops.aten.equal.default, (first, second), {}, None)
        return first.shape == second.shape, cost, True


def _signature(value: Any) -> Any:
    """Return all that the shapes of an operator's results and its cost depend on."""
    if isinstance(value, Tensor):
        return value.shape, value.stride(), value.dtype
    if isinstance(value, list | tuple):
        return tuple(map(_signature, value))
    return type(value), value


def _describe(op: Any, args: Any, kwargs: Any) -> _Call:
    arguments = op._schema.arguments
    shaped = None
    if op._schema.returns:
        meta_args, meta_kwargs = tree_map_only((Tensor, torch.device), _on_meta, (args, kwargs))
        # The dispatcher unwraps Python numbers, which then match only the operator's scalar overload.
        shaped = op.overloadpacket(*meta_args, **meta_kwargs)
    return _Call(
        written=[
            argument.name if argument.kwarg_only else position
            for position, argument in enumerate(arguments)
            if argument.is_write
        ],
        shapes=[] if shaped is None else tree_leaves(shaped),
        returns_list=any(isinstance(returned.type, torch.ListType) for returned in op._schema.returns),
        cost=cost_of(op, args, kwargs, shaped),
        is_awaited=not operators.DATA_DEPENDENT.isdisjoint(op.tags) and op.overloadpacket.__name__ != "index",
    )


def _on_meta(value: Any) -> Any:
    return torch.empty_like(value, device="meta") if isinstance(value, Tensor) else torch.device("meta")
