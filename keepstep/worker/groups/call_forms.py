"""The one form in which Keepstep handles each of a process group's operations.

It is the form that torch.distributed uses: all arguments by position, with an options object last. `operators.py`
has PyTorch convert any other form to it.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
import torch.distributed.distributed_c10d as c10d
from torch import Tensor

RawCall = tuple[str, tuple[Any, ...]]  # a method of a process group, and its arguments in that form

UNSET_TIMEOUT = dist.BarrierOptions().timeout
_PYTHON_KEY = torch._C.DispatchKey.Python


class CallForm(NamedTuple):
    """The arguments of a method.

    Attributes:
        operator: The operator in `torch.ops.c10d` that PyTorch's own method calls.
        nesting: For each leading argument, 0 if it is a tensor, 1 for a list of them and 2 for a list of lists.
        options_type: The type of the last argument. Sends and receives have no options.
        numbers: How many arguments follow the tensors, without the options: a peer and a tag, or split sizes.
    """

    operator: str
    nesting: tuple[int, ...]
    options_type: type | None
    numbers: int = 0


_ALL_GATHER = CallForm("_allgather_base_", (0, 0), c10d.AllgatherOptions)
_ALL_GATHERS = CallForm("allgather_into_tensor_coalesced_", (1, 1), c10d.AllgatherOptions)
_REDUCE_SCATTER = CallForm("_reduce_scatter_base_", (0, 0), c10d.ReduceScatterOptions)
_REDUCE_SCATTERS = CallForm("reduce_scatter_tensor_coalesced_", (1, 1), c10d.ReduceScatterOptions)
ALL_TO_ALL = CallForm("alltoall_base_", (0, 0), c10d.AllToAllOptions, numbers=2)
GATHER_INTO_TENSOR = CallForm("gather_into_tensor_", (0, 0), c10d.GatherOptions)

# Where PyTorch has renamed a method, the new name follows the old one.
_FORMS_OF_ALL_RELEASES = {
    "allreduce": CallForm("allreduce_", (1,), c10d.AllreduceOptions),
    "allreduce_coalesced": CallForm("allreduce_coalesced_", (1,), c10d.AllreduceCoalescedOptions),
    "reduce": CallForm("reduce_", (1,), c10d.ReduceOptions),
    "broadcast": CallForm("broadcast_", (1,), c10d.BroadcastOptions),
    "barrier": CallForm("barrier", (), c10d.BarrierOptions),
    "allgather": CallForm("allgather_", (2, 1), c10d.AllgatherOptions),
    "allgather_coalesced": CallForm("allgather_coalesced_", (2, 1), c10d.AllgatherOptions),
    "_allgather_base": _ALL_GATHER,
    "all_gather_single": _ALL_GATHER,
    "allgather_into_tensor_coalesced": _ALL_GATHERS,
    "all_gather_single_coalesced": _ALL_GATHERS,
    "gather": CallForm("gather_", (2, 1), c10d.GatherOptions),
    "gather_into_tensor": GATHER_INTO_TENSOR,
    "gather_single": GATHER_INTO_TENSOR,
    "scatter": CallForm("scatter_", (1, 2), c10d.ScatterOptions),
    "reduce_scatter": CallForm("reduce_scatter_", (1, 2), c10d.ReduceScatterOptions),
    "_reduce_scatter_base": _REDUCE_SCATTER,
    "reduce_scatter_single": _REDUCE_SCATTER,
    "reduce_scatter_tensor_coalesced": _REDUCE_SCATTERS,
    "reduce_scatter_single_coalesced": _REDUCE_SCATTERS,
    "alltoall": CallForm("alltoall_", (1, 1), c10d.AllToAllOptions),
    "alltoall_base": ALL_TO_ALL,
    "all_to_all_single": ALL_TO_ALL,
    "send": CallForm("send", (1,), None, numbers=2),
    "recv": CallForm("recv_", (1,), None, numbers=2),
    "recv_anysource": CallForm("recv_any_source_", (1,), None, numbers=1),
}
FORMS = {name: form for name, form in _FORMS_OF_ALL_RELEASES.items() if hasattr(dist.ProcessGroup, name)}


def in_known_form(
    form: CallForm, arguments: tuple[Any, ...], keywords: dict[str, Any]
) -> tuple[Any, ...] | None:
    """Return a call's arguments in `form`, or None if only PyTorch can interpret them.

    Every collective passes through here, so the usual case makes few calls.
    """
    if keywords:
        if form.options_type is None or keywords.keys() != {"opts"}:
            return None
        arguments = (*arguments, keywords["opts"])
    rest = arguments
    for nesting in form.nesting:
        match nesting, rest[:1]:
            case (1, [list([tensor])]) | (0, [tensor]) if type(tensor) is Tensor:
                pass
            case _ if not (rest and _is_plain(rest[0], nesting)):
                return None
        rest = rest[1:]
    if form.numbers:
        try:
            # PyTorch also accepts NumPy's integers and arrays, and reads them during the call.
            numbers = [
                list(map(int, given)) if form is ALL_TO_ALL else given.__index__()
                for given in rest[: form.numbers]
            ]
        except (AttributeError, TypeError, ValueError):
            return None
        if len(numbers) < form.numbers:
            return None
        rest = rest[form.numbers :]
        arguments = (*arguments[: len(form.nesting)], *numbers, *rest)
    if not rest:
        return arguments if form.options_type is None else (*arguments, form.options_type())
    return arguments if type(rest[0]) is form.options_type and not rest[1:] else None


def _is_plain(value: Any, nesting: int) -> bool:
    """Return whether `value` has only tensors at this depth, and none that implements operators itself."""
    if not nesting:
        return type(value) is Tensor or (isinstance(value, Tensor) and not has_own_operators(value))
    return type(value) in (list, tuple) and all(_is_plain(item, nesting - 1) for item in value)


def has_own_operators(tensor: Tensor) -> bool:
    """Return whether the tensor's class has a `__torch_dispatch__`."""
    return bool(torch._C._dispatch_keys(tensor).has(_PYTHON_KEY))


def is_synchronous(arguments: Sequence[Any]) -> bool:
    """Return whether NCCL would run the call on the current stream, so that the script need not wait for it."""
    return not getattr(arguments[-1], "asyncOp", True)


def copy_of_options(options: Any) -> Any:
    """Return a copy of an options object. A script may change its own, and pass it again."""
    options_type: Any = type(options)
    copy = options_type()
    for name in _fields(options_type):
        setattr(copy, name, getattr(options, name))
    return copy


@functools.cache
def _fields(options_type: Any) -> list[str]:
    members = vars(options_type).items()
    return [name for name, member in members if isinstance(member, property) and member.fset is not None]
