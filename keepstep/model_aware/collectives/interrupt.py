"""End an aborted step early: at the next module call, during backward, or at the next collective.

The module hook is only installed while a step is aborted, so healthy steps pay nothing for it. Backward has a
few permanent hooks, because it runs in C++ and may be far from its next collective: DDP's last bucket only
completes at the end of backward.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Protocol

from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.nn.modules.module import register_module_forward_pre_hook

from keepstep.errors import StepInterrupted
from keepstep.worker.process.cuda_graphs import is_capturing

if TYPE_CHECKING:
    from torch.utils.hooks import RemovableHandle

MAX_BACKWARD_HOOKS = 16  # each costs a microsecond or two a step
_CALL = nn.Module._call_impl.__code__


class StepStatus(Protocol):
    """Whether the current step has failed, as the registry of process groups reports it."""

    aborted: bool

    @property
    def in_aborted_step(self) -> bool: ...


def interrupt_if_aborted(groups: StepStatus) -> None:
    """Raise StepInterrupted if called on the main thread in an aborted step.

    The capture of a CUDA graph runs to its end, or the script would keep a graph that lacks the remaining kernels.
    """
    if (
        groups.in_aborted_step
        and threading.current_thread() is threading.main_thread()
        and not is_capturing()
    ):
        raise StepInterrupted("the job is recovering; this step is aborted")


def run_always_call_hooks(interruption: StepInterrupted) -> None:
    """Run the `always_call=True` forward hooks of every module that `interruption` unwound.

    PyTorch does this only for an Exception, and StepInterrupted is a BaseException. Activation checkpointing
    (`torch.distributed._composable.checkpoint`) cleans up in such a hook; otherwise its state would leak into
    the next step.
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


def install_backward_hooks(
    parameters: Iterable[Tensor], groups: StepStatus, on_captured: Callable[[], None]
) -> None:
    """Make backward check for an aborted step at up to MAX_BACKWARD_HOOKS evenly spaced parameters.

    DTensors are skipped, because each of their layers runs a collective anyway.

    Args:
        on_captured: Called if the backward pass is being captured in a CUDA graph.
    """

    def arrived(parameter: Tensor) -> None:
        if parameter.is_cuda and is_capturing():
            on_captured()
        if groups.aborted:
            interrupt_if_aborted(groups)

    trained = [
        one for one in parameters if one.is_leaf and one.requires_grad and not isinstance(one, DTensor)
    ]
    for parameter in trained[:: -(-len(trained) // MAX_BACKWARD_HOOKS) or 1]:
        parameter.register_post_accumulate_grad_hook(arrived)


class StepInterrupter:
    """Interrupts an aborted step at the next module call."""

    def __init__(self, groups: StepStatus) -> None:
        self._groups = groups
        self._handle: RemovableHandle | None = None

    def set_aborted(self, lost: bool) -> None:
        """Install the hook if the current step is aborted, or remove it. Safe to call from any thread."""
        if lost and self._handle is None:
            self._handle = register_module_forward_pre_hook(self._before_module)
        elif not lost and self._handle is not None:
            self._handle.remove()
            self._handle = None

    def _before_module(self, module: Any, arguments: Any) -> None:
        interrupt_if_aborted(self._groups)
