"""A step that is lost ends at the next module that the script calls, in mid-backward, or at the next collective: the rest is void.

The hook stands in the way of modules only while a step is lost: a healthy one pays nothing for it. A backward has a few
fixed marks, since it runs in C++ and may be far from its next collective: DDP's last bucket ends with the backward itself.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Protocol

from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.nn.modules.module import register_module_forward_pre_hook

from keepstep.errors import StepInterrupted

if TYPE_CHECKING:
    from torch.utils.hooks import RemovableHandle

MARKS = 16  # each costs a microsecond or two a step
_CALL = nn.Module._call_impl.__code__


class StepStatus(Protocol):
    """Whether the current step has failed, as the registry of process groups reports it."""

    poisoned: bool

    @property
    def in_lost_step(self) -> bool: ...


def leave_lost_step(groups: StepStatus) -> None:
    """Raise StepInterrupted when the calling thread is the script's own and computes a lost step."""
    if groups.in_lost_step and threading.current_thread() is threading.main_thread():
        raise StepInterrupted("the job recovers: the rest of this step is void")


def end_forwards(interruption: StepInterrupted) -> None:
    """Call the hooks that end a forward in any case (`always_call=True`) for each module that was left by it.

    PyTorch does so for an Exception, and this is none. In such a hook activation checkpointing ends what it has begun
    (`torch.distributed._composable.checkpoint`): the next step's would be taken for that.
    """
    left, trace = [], interruption.__traceback__
    while trace is not None:
        if trace.tb_frame.f_code is _CALL:
            left.append(trace.tb_frame.f_locals)
        trace = trace.tb_next
    for names in reversed(left):  # from the inside out
        module, called = names["self"], names.get("called_always_called_hooks", ())
        for key, hook in list(module._forward_hooks.items()):
            if key in module._forward_hooks_always_called and key not in called:
                more = (names["kwargs"],) if key in module._forward_hooks_with_kwargs else ()
                with contextlib.suppress(Exception):  # as in PyTorch: there is no output
                    hook(module, names["args"], *more, names["result"])


def mark_backward(parameters: Iterable[Tensor], groups: StepStatus) -> None:
    """Have a backward ask, too, whenever it has the gradient of one of at most MARKS parameters, spread over all.

    Not to DTensors: their layers communicate one by one.
    """

    def arrived(_: Tensor) -> None:
        if groups.poisoned:
            leave_lost_step(groups)

    trained = [
        one for one in parameters if one.is_leaf and one.requires_grad and not isinstance(one, DTensor)
    ]
    for parameter in trained[:: -(-len(trained) // MARKS) or 1]:
        parameter.register_post_accumulate_grad_hook(arrived)


class EarlyExit:
    """Has every module ask first, while a step is lost."""

    def __init__(self, groups: StepStatus) -> None:
        self._groups = groups
        self._handle: RemovableHandle | None = None

    def stand(self, lost: bool) -> None:
        """Whether the step under way, if there is one, is lost. From any thread."""
        if lost and self._handle is None:
            self._handle = register_module_forward_pre_hook(self._before_module)
        elif not lost and self._handle is not None:
            self._handle.remove()
            self._handle = None

    def _before_module(self, module: Any, arguments: Any) -> None:
        leave_lost_step(self._groups)
