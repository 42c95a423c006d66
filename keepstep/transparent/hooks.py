"""The entry points of transparent mode: `init_process_group`, `optimizer.step()` and the end of the script.

The hooks do nothing until the script initializes its process group itself. Until then, it may still call
`keepstep.init()`.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import importlib
import inspect
import os
import sys
import threading
from collections.abc import Callable
from typing import Any, Protocol, TypeVar

import torch
import torch.distributed as dist
import torch.distributed.distributed_c10d as c10d
from torch.optim import Optimizer
from torch.utils._pytree import tree_leaves

from keepstep.errors import ProtectionError
from keepstep.patching.pytorch import torch_patches
from keepstep.transparent import (
    backward_loss,
    collectives,
    library_limits,
    loaders,
    notices,
    recapture,
    sandbox,
    step_values,
    tensors,
    unprotected,
)
from keepstep.transparent.capture import NO_INPUTS, CommitPoint, StepInputs
from keepstep.transparent.checkpointing import start as checkpoint_start
from keepstep.transparent.collectives.graphs import graph_table
from keepstep.transparent.integrations import catalog
from keepstep.transparent.process import cpython, launch
from keepstep.transparent.restarting.service import restart_evidence
from keepstep.transparent.takeover.warmup import Restored
from keepstep.transparent.tensors.optim import traits, zero
from keepstep.worker.groups.backend_names import SUPPORTED_BACKENDS, names_in, nccl_name_among
from keepstep.worker.process import native, torch_internals
from keepstep.worker.process.cuda_graphs import is_capturing
from keepstep.worker.process.devices import gpu_of
from keepstep.worker.process.forked_exit import flush_open_files
from keepstep.worker.process.self_test import NCCL_PART, TRANSPARENT_PART, SelfTestPart, why_self_test_fails
from keepstep.worker.process.timers.table import script_timers
from keepstep.worker.tensors import rnn_dropout

Result = TypeVar("Result")

OTHER_THREAD = "optimizer.step() is called outside the main thread. Train in the main thread."
IN_BACKWARD = "optimizer.step() is called during backward(). Step the optimizer after the backward pass."
IN_GRAPH = "optimizer.step() is captured in a CUDA graph, whose replays Keepstep cannot see."
DEFERRED_ARGUMENTS = (
    "the optimizer communicates, and its step() takes a closure and further arguments. "
    "Use another optimizer, or put them in its parameter groups."
)
REPEATED_CLOSURE = (
    "the optimizer evaluates its closure more than once in a step, as LBFGS does. "
    "Use an optimizer that evaluates it once."
)


class ScriptObserver(Protocol):
    """What the hooks drive: a worker, or a drill. See `keepstep.transparent.worker.TransparentWorker`."""

    def init_process_group(
        self, original: Callable[..., None], backend: str | None, **options: Any
    ) -> None: ...

    @property
    def tensor_state(self) -> tensors.TensorState: ...

    def unsupported(self, reason: str) -> None: ...

    def before_update(self, point: CommitPoint) -> Restored | None: ...

    def after_update(self, optimizer: Optimizer) -> None: ...

    def script_ended(self, *, succeeded: bool) -> None: ...


ObserverFactory = Callable[[str | None], ScriptObserver]


class _UpdateSkipped(BaseException):
    """Unwinds an optimizer from its closure, after a snapshot was restored there."""

    def __init__(self, restored: Restored) -> None:
        self.restored = restored


@torch.compiler.disable
def _uncompiled(function: Callable[[Any], Result], argument: object) -> Result:
    """Call `function` without Dynamo. Decorating it anew in every step would leave a reference cycle each time."""
    return function(argument)


def _then_commit(
    closure: Callable[..., object], commit: Callable[[StepInputs], StepInputs]
) -> Callable[..., object]:
    """Return a closure for the optimizer that runs the script's, and then the commit point."""
    return lambda *args, **kwargs: _uncompiled(commit, StepInputs(loss=closure(*args, **kwargs))).loss


class _Hooks:
    def __init__(self, factory: ObserverFactory) -> None:
        self._factory = factory
        self._pid = os.getpid()
        self._observer: ScriptObserver | None = None
        self._declined = False
        self._ended = False
        self._in_step = False

    def wrap_init(self, original: Callable[..., None]) -> Callable[..., None]:
        signature = inspect.signature(original)

        @functools.wraps(original)
        def init_process_group(*args: Any, **kwargs: Any) -> None:
            options = dict(signature.bind(*args, **kwargs).arguments)
            if launch.applies() and self._observer is None and not self._declined:
                self._start(options)
            if self._observer is None or not launch.applies():
                return original(*args, **kwargs)
            backend = options.pop("backend", None)
            options.pop("rank", None)
            return self._observer.init_process_group(original, backend and str(backend), **options)

        return init_process_group

    @script_timers.held()
    def _start(self, options: dict[str, Any]) -> None:
        if reason := _unsupported_reason(options):
            self._declined = True
            checkpoint_start.abandon(f"transparent mode is unavailable: {reason}")
            launch.report_unavailable(reason)
            unprotected.remove_hooks()
            restart_evidence.watch_updates()
            return
        launch.await_rank()
        backend = options.get("backend")
        self._observer = self._factory(backend and str(backend))
        atexit.register(lambda: self.script_ended(succeeded=not hasattr(sys, "last_value")))

    def wrap_step(self, original: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap an optimizer class's own `step`, inside of PyTorch's wrapper that runs the step hooks."""

        @functools.wraps(original)
        def step(optimizer: Optimizer, *args: Any, **kwargs: Any) -> Any:
            if self._observer is None:
                return original(optimizer, *args, **kwargs)
            return self._step(original, optimizer, args, kwargs)

        return step

    def _step(self, original: Callable[..., Any], optimizer: Optimizer, args: Any, kwargs: Any) -> Any:
        observer = self._observer
        assert observer is not None
        if (
            self._in_step
            or self._ended
            or os.getpid() != self._pid
            or not observer.tensor_state.capture.is_commit_point(optimizer)
        ):
            return original(optimizer, *args, **kwargs)
        if reason := _why_no_commit_point():
            observer.unsupported(reason)
            restart_evidence.before_update(is_commit_point=False)
            return original(optimizer, *args, **kwargs)
        if reason := library_limits.why_unprotected() or observer.tensor_state.capture.why_unprotected():
            observer.unsupported(reason)
        caller = sys._getframe(3)  # above this method, `step` and PyTorch's wrapper
        if CommitPoint(optimizer, caller).initializes_state_from_c():
            return original(optimizer, *args, **kwargs)
        committed = in_update = False
        has_closure = any(map(callable, (*args[:1], kwargs.get("closure"))))
        has_arguments = sum(value is not None for value in (*args, *kwargs.values())) > has_closure
        is_continuation = not has_closure and observer.tensor_state.capture.continues_step(optimizer)

        def commit(inputs: StepInputs) -> StepInputs:
            nonlocal committed, in_update
            if committed:
                observer.unsupported(REPEATED_CLOSURE)
                return inputs
            if has_arguments and has_closure and traits.defers_update(optimizer):
                observer.unsupported(DEFERRED_ARGUMENTS)
            restored = observer.before_update(
                CommitPoint(optimizer, caller, inputs, has_arguments, has_closure)
            )
            committed = True
            is_deferred = traits.defers_update(optimizer)
            if restored is not None and not restored.update_due:
                if not is_deferred:
                    raise _UpdateSkipped(restored)
            elif is_deferred:
                observer.after_update(optimizer)
            else:
                in_update = True
            return inputs if restored is None else restored.inputs

        self._in_step = True
        restore_device = _select_gpu(optimizer)
        zero.postpone_broadcast(optimizer)
        try:
            # Lightning runs forward and backward in the closure, so the commit point follows it.
            if args and callable(closure := args[0]):
                args = (_then_commit(closure, commit), *args[1:])
            elif callable(closure := kwargs.get("closure")):
                kwargs = {**kwargs, "closure": _then_commit(closure, commit)}
            elif not is_continuation:
                # A callback may write outside the optimizer, so a replacement must never skip this update.
                if has_arguments and any(map(inspect.isroutine, tree_leaves((args, kwargs)))):
                    traits.defer_updates(optimizer)
                # A replacement passes the lost rank's arguments, and not those of its warm-up.
                own_inputs = StepInputs(arguments=(args, kwargs)) if has_arguments else NO_INPUTS
                inputs = _uncompiled(commit, own_inputs)
                if inputs.arguments is not None:
                    args, kwargs = inputs.arguments
                elif has_arguments:
                    args = ()
                    kwargs = {}
            result = original(optimizer, *args, **kwargs)
        except _UpdateSkipped as skipped:
            result = skipped.restored.inputs.loss if has_closure else None
        finally:
            zero.resume_broadcasts()
            try:
                if in_update:
                    _uncompiled(observer.after_update, optimizer)
            finally:
                # Only now: the mirror steps copies of the optimizer to verify its replay.
                self._in_step = False
                restore_device()
        zero.broadcast(optimizer)
        observer.tensor_state.capture.step_returned(optimizer, is_continuation=is_continuation)
        return result

    def script_ended(self, *, succeeded: bool) -> None:
        if self._observer is None or self._ended or os.getpid() != self._pid:
            return
        self._ended = True
        flush_open_files()  # once all ranks have ended, nobody would write their contents again
        with script_timers.held():  # without Keepstep, the process would not wait for the other ranks
            self._observer.script_ended(succeeded=succeeded)


def _why_no_commit_point() -> str | None:
    """Return why the running call of `step()` cannot be a commit point."""
    if threading.current_thread() is not threading.main_thread():
        return OTHER_THREAD
    if torch._C._current_graph_task_id() >= 0:
        return IN_BACKWARD
    if recapture.is_in_wrapper() or is_capturing():
        return f"{IN_GRAPH} {library_limits.OPTIMIZER_GRAPHS.fix() or 'Keep it outside.'}"
    return None


def _select_gpu(optimizer: Optimizer) -> Callable[[], object]:
    """Make the optimizer's GPU the current one, which the script may never have selected. Returns how to undo that."""
    gpu = gpu_of(optimizer) if torch.cuda.is_initialized() else None
    if gpu is None:
        return lambda: None
    return functools.partial(torch.cuda._maybe_exchange_device, torch.cuda._exchange_device(gpu.index))


def _unsupported_reason(options: dict[str, Any]) -> str | None:
    """Return why a process group with these arguments cannot be protected, or None."""
    named = names_in(options.get("backend") or "gloo")
    if unsupported := named - SUPPORTED_BACKENDS:
        return f"Keepstep cannot reconnect the backend {unsupported.pop()}. Use gloo or nccl."
    if options.get("enable_reconfigure"):
        return "the script reconfigures its process groups itself. Remove enable_reconfigure=True."
    launched = launch.original().environment["WORLD_SIZE"]  # a script may overwrite the variable
    if (asked := options.get("world_size")) in (-1, None):
        asked = os.environ.get("WORLD_SIZE", launched)
    if int(asked) != int(launched):
        return "the world_size of init_process_group() differs from WORLD_SIZE."
    uses_nccl = nccl_name_among(named) if options.get("backend") else torch.cuda.is_available()
    if not uses_nccl:
        return None
    return torch_internals.why_unavailable(torch_internals.NCCL) or _why_self_test_fails(NCCL_PART)


def _why_self_test_fails(part: SelfTestPart) -> str | None:
    """A process in the sandbox continues what protected ranks have begun, so it needs no test."""
    return None if sandbox.active() else why_self_test_fails(part)


def _fix_composable_keys() -> None:
    """FSDP2 keeps its state in attributes with random names, which must be equal in a rank and its replacement."""
    with contextlib.suppress(ImportError):
        contract = importlib.import_module("torch.distributed._composable.contract")
        for name in vars(contract).keys() & {"STATE_KEY", "REGISTRY_KEY"}:
            torch_patches.assign(contract, name, f"__composable_api_{name.lower()}")


def _start_worker(backend: str | None) -> ScriptObserver:
    # A script that never communicates does not need this module.
    from keepstep.transparent.worker import TransparentWorker

    return TransparentWorker(backend)


_hooks: _Hooks | None = None


def install(factory: ObserverFactory = _start_worker) -> None:
    """Install the hooks, once torch is imported. `factory` is called with the script's backend.

    Raises:
        ProtectionError: If this Python or PyTorch is not supported. Nothing has been patched then.
    """
    global _hooks
    if _hooks is not None or not dist.is_available():
        return
    missing = torch_internals.missing_required(also=torch_internals.TRANSPARENT)
    if reason := torch_internals.explain(missing) if missing else cpython.why_frames_cannot_be_copied():
        raise ProtectionError(reason)
    if failure := _why_self_test_fails(TRANSPARENT_PART):
        raise ProtectionError(failure)
    hooks = _Hooks(factory)
    try:
        _patch_torch(hooks)
    except Exception as error:
        torch_patches.remove()
        raise ProtectionError(f"PyTorch {torch.__version__} cannot be patched: {error!r}") from error
    _hooks = hooks
    if not sandbox.active():
        sandbox.record_start()
    if native.notice:
        notices.add(native.notice)
    catalog.install()


def _patch_torch(hooks: _Hooks) -> None:
    torch_patches.assign_everywhere(c10d.init_process_group, hooks.wrap_init(c10d.init_process_group))
    with_step_hooks = Optimizer.profile_hook_step

    def profile_hook_step(original: Callable[..., Any]) -> Callable[..., Any]:
        return with_step_hooks(hooks.wrap_step(original))

    torch_patches.assign(Optimizer, "profile_hook_step", staticmethod(profile_hook_step))
    _fix_composable_keys()
    collectives.install()
    tensors.install()
    backward_loss.install()
    step_values.install()
    loaders.install(launch.applies)
    graph_table.install()
    rnn_dropout.watch()
    library_limits.add_verification_check(rnn_dropout.why_unrestorable)


def script_ended(succeeded: bool) -> None:
    """Call when the script has returned or raised SystemExit."""
    if _hooks is not None:
        _hooks.script_ended(succeeded=succeeded)
