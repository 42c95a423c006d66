"""The path of unusual calls through PyTorch's `c10d` operators, with a kernel below them that returns to Keepstep.

PyTorch's own methods resolve overloads and call an operator, where tensor subclasses, tracers, function transforms
and dispatch modes act. A call that needs any of this takes the same path. The kernel then gets plain tensors, and
starts the operation as the group's method would have. So such a call is logged and recovered like any other.

A Python kernel also costs each operation of the inner groups a detour, so it is registered at the first such call.
"""

from __future__ import annotations

import contextlib
import functools
import threading
import weakref
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only

from keepstep.errors import UsageError
from keepstep.worker.groups.call_forms import FORMS, CallForm, has_own_operators
from keepstep.worker.groups.work import DoneWork
from keepstep.worker.process.forked_children import ThreadLocal

_C: Any = torch._C
# Every call has this dispatch key. It follows all of those at which a script can act, and precedes the devices'.
_KERNEL_KEY = _C.DispatchKey.BackendSelect
_OPTION_OF_PARAMETER = {
    "root_rank": "rootRank",
    "root_tensor": "rootTensor",
    "async_op": "asyncOp",
    "sparse_indices": "sparseIndices",
}


@functools.cache
def observer_keys() -> int:
    """Return the mask of the keys that a thread has under a dispatch mode, a tracer or a function transform."""
    return ~int(_C.DispatchKeySet(_KERNEL_KEY).add(_C.DispatchKey.ADInplaceOrView).raw_repr())


@contextlib.contextmanager
def hidden_from_modes() -> Iterator[None]:
    """Hide Keepstep's own operators from the script's dispatch modes and function transforms."""
    with _C._DisableTorchDispatch(), _C._DisableFuncTorch():
        yield


@dataclass(slots=True)
class _MethodCall:
    """A running call of a group's method. `works` has Keepstep's work for each handle that a kernel has returned."""

    arguments: Sequence[Any]
    works: dict[dist.Work, Any] = field(default_factory=dict)


class _RunningCall(ThreadLocal):
    def __init__(self) -> None:
        super().__init__()
        self.call: _MethodCall | None = None


_running = _RunningCall()
_registering = threading.Lock()
_libraries: list[torch.library.Library] = []  # a kernel lasts as long as its library
_groups_of_parsers: weakref.WeakValueDictionary[int, OperatorGroup] = weakref.WeakValueDictionary()


class OperatorGroup(dist.ProcessGroup):
    """A group without backends, for which the `c10d` operators call `start_operation`."""

    def start_operation(self, name: str, arguments: tuple[Any, ...]) -> Any:
        """Start an operation on plain tensors, and return its work. The arguments are in the form of FORMS."""
        raise NotImplementedError

    def boxed(self) -> Any:
        """Return the group as an argument of `torch.ops.c10d`."""
        _register_kernels()
        return super().boxed()

    @functools.cached_property
    def _parser(self) -> dist.ProcessGroup:
        """A group that has PyTorch's own methods. On this one, they would call the overrides again."""
        parser = dist.ProcessGroup(dist.HashStore(), self.rank(), self.size())
        _groups_of_parsers[id(parser)] = self
        return parser

    def call_through_operator(
        self, name: str, arguments: tuple[Any, ...], keywords: dict[str, Any], *, is_observed: bool
    ) -> Any:
        """Call PyTorch's own method `name`, and return its work. Raises what that raises.

        Args:
            is_observed: The thread has one of `observer_keys()`.
        """
        boxed = self.boxed()
        call = _MethodCall((*arguments, *keywords.values()))
        is_observed = is_observed or any(
            isinstance(leaf, torch.Tensor) and has_own_operators(leaf) for leaf in tree_leaves(call.arguments)
        )
        enclosing_call = _running.call
        _running.call = call
        try:
            with _ScriptGroupMode(boxed) if is_observed else contextlib.nullcontext():
                handle = getattr(self._parser, name)(*arguments, **keywords)
        finally:
            _running.call = enclosing_call
        return call.works.get(handle, handle)


class _ScriptGroupMode(TorchDispatchMode):
    """Gives an operator the script's group in place of its parser, before the script's code sees the call."""

    def __init__(self, boxed_group: Any) -> None:
        super().__init__()
        self._boxed_group = boxed_group

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func.namespace == "c10d":
            position = _parameters(func).index("process_group")
            args = (*args[:position], self._boxed_group, *args[position + 1 :])
        return func(*args, **(kwargs or {}))


@functools.cache
def _parameters(operator: Any) -> list[str]:
    return [argument.name for argument in operator._schema.arguments]


def _register_kernels() -> None:
    with _registering:
        if _libraries:
            return
        library = torch.library.Library("c10d", "IMPL")
        newest_names = {form: name for name, form in FORMS.items()}
        for form, name in newest_names.items():
            if hasattr(torch.ops.c10d, form.operator):
                kernel = functools.partial(_kernel, name, getattr(torch.ops.c10d, form.operator).default)
                library.impl(form.operator, kernel, _KERNEL_KEY.name, with_keyset=True)
        _libraries.append(library)


def _kernel(name: str, operator: Any, keys: Any, *values: Any, **keywords: Any) -> Any:
    """Start the operation if its group is Keepstep's, and else pass it to the device's kernel."""
    parameters = _parameters(operator)
    position = parameters.index("process_group")
    group = dist.ProcessGroup.unbox(values[position])
    group = _groups_of_parsers.get(id(group), group)
    if not isinstance(group, OperatorGroup):
        return operator.redispatch(keys & _C._dispatch_keyset_full_after(_KERNEL_KEY), *values, **keywords)
    form = FORMS[name]
    first_option = position + 1 + form.numbers
    with hidden_from_modes():
        # A subclass may have passed itself on. Keepstep's other threads must not call its operators.
        tensors = tree_map_only(torch.Tensor, _without_subclass, values[: len(form.nesting)])
        arguments = (*tensors, *values[position + 1 : first_option])
        if form.options_type is not None:
            # The dispatcher leaves out the last values if they have their defaults.
            settings = dict(zip(parameters[first_option:], values[first_option:], strict=False))
            arguments += (_options(form, settings | keywords),)
        work = group.start_operation(name, arguments)
    # The operations of an open batch have no work yet.
    handle = _WorkOwner(work or DoneWork([])).handle()
    if _running.call is not None:
        _running.call.works[handle] = work
    return handle.boxed() if len(operator._schema.returns) == 1 else (values[0], handle.boxed())


def _without_subclass(tensor: torch.Tensor) -> torch.Tensor:
    return torch.Tensor._make_subclass(torch.Tensor, tensor) if has_own_operators(tensor) else tensor


def _options(form: CallForm, settings: dict[str, Any]) -> Any:
    """Return the options object from which PyTorch's method would have made these arguments of the operator."""
    assert form.options_type is not None
    options = form.options_type()
    for parameter, value in settings.items():
        if parameter == "reduce_op":
            options.reduceOp = _unboxed_reduction(value)
        elif parameter == "timeout":
            options.timeout = timedelta(milliseconds=value)
        elif value is not None:
            setattr(options, _OPTION_OF_PARAMETER.get(parameter, parameter), value)
    return options


def _unboxed_reduction(boxed: Any) -> Any:
    """Return a reduction as a `ReduceOp`. Older releases show at most its kind, but the method's caller has named it."""
    reduction_type: Any = dist.ReduceOp
    if hasattr(reduction_type, "unbox"):
        return reduction_type.unbox(boxed)
    if boxed._has_method("op") and (kind := reduction_type.RedOpType(boxed.op())).name != "PREMUL_SUM":
        return kind
    if _running.call is None:
        raise UsageError(
            f"torch.ops.c10d: PyTorch {torch.__version__} does not show Keepstep this operator's reduction. "
            "Call the function of torch.distributed instead, or upgrade PyTorch."
        )
    for argument in _running.call.arguments:
        given = getattr(argument, "reduceOp", argument)
        if isinstance(given, reduction_type.RedOpType) or type(given) is reduction_type:
            return given
    return reduction_type.SUM


class _WorkOwner(dist.ProcessGroup):
    """Makes a C++ handle that keeps a Python work alive. PyTorch does that only for the result of an override."""

    def __init__(self, work: Any) -> None:
        super().__init__(0, 1)
        self._work = work

    def barrier(self, options: Any) -> Any:  # type: ignore[override]
        return self._work

    def handle(self) -> dist.Work:
        return dist.ProcessGroup.barrier(self, dist.BarrierOptions())
