"""Inject faults at exact points of a step, for tests and `keepstep prove`.

KEEPSTEP_FAULTS holds a JSON list of faults as defined in `keepstep.core.faults`. Each fault fires once per
job: a marker file in the run directory keeps the replacement from repeating it.
"""

from __future__ import annotations

import functools
import os
import random
import signal
import threading
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

import torch
from torch.nn.modules.module import register_module_forward_hook, register_module_forward_pre_hook
from torch.overrides import TorchFunctionMode
from torch.utils.hooks import RemovableHandle

from keepstep.core.faults import GPU_ERROR, NAN_FAULT, Fault, marker_name, read_faults
from keepstep.system import private_files
from keepstep.system.paths import exists
from keepstep.worker.groups.forwarding import ForwardingGroup
from keepstep.worker.process.errors import error_classifier

if TYPE_CHECKING:
    from keepstep.worker.session.session import Session

SIGNALS = {"kill": signal.SIGKILL, "stop": signal.SIGSTOP}
BACKWARDS_BEFORE_FAULT = 2
MISS_LIMIT_S = 30.0
YIELD_LIMIT_S = 5.0
GPU_ERROR_TEXT = "CUDA error: uncorrectable ECC error encountered (injected by Keepstep)"
GPU_QUERY_DELAY_S = 1.5  # about when `StallWatch` queries the GPU of a rank without progress


class Faults:
    """The faults configured for this job, and their injection points."""

    def __init__(self, faults: list[Fault], run_dir: Path, session: Session) -> None:
        self._faults = list(enumerate(faults))
        self.ordered = bool(faults)  # checked by callers, so that steps without faults make no calls
        self._run_dir = run_dir
        self._session = session
        self._random = random.Random(os.environ.get("KEEPSTEP_FAULT_SEED", str(os.getpid())))
        self._block_s = 0.01
        self._block_began_s = 0.0
        self._hooks: list[RemovableHandle] = []
        self._update: _InUpdate | None = None

    @classmethod
    def from_environment(cls, session: Session) -> Faults:
        """Read the faults from KEEPSTEP_FAULTS. There are none if it is unset."""
        faults = read_faults(os.environ.get("KEEPSTEP_FAULTS", ""))
        return cls(faults, Path(session.identity.run_dir), session)

    def at(self, place: str) -> None:
        """Inject any fault configured for this rank and step at `place`."""
        if not self.ordered:
            return
        for number, fault in self._due(at_target=place.startswith("transfer")):
            if fault.at == place and fault.kind in SIGNALS:
                self._inject(number, fault)

    def as_source(self, chunks: int) -> None:
        """Inject `transfer_source` faults, after `chunks` chunks of state were sent to a target.

        Before their first chunk, other sources wait, so that the source with the fault gets to send one.
        """
        if chunks:
            self.at("transfer_source")
            return
        until_s = time.monotonic() + YIELD_LIMIT_S
        for number, fault in self._faults if self._session.live else ():
            due = fault.at == "transfer_source" and fault.step == self._session.machine.step_count
            if due and fault.rank != self._session.rank:
                while not exists(self._marker(number)) and time.monotonic() < until_s:
                    time.sleep(0.001)

    def miss_barrier(self) -> None:
        """Inject a `miss` fault: stay in a passed commit barrier until the groups are aborted."""
        for number, fault in self._due():
            if fault.kind == "miss" and self._claim(number):
                until_s = time.monotonic() + MISS_LIMIT_S
                while not self._session.groups.aborted and time.monotonic() < until_s:
                    time.sleep(0.001)

    def begin_block(self) -> None:
        """Arm the faults that fire during forward or backward, or at a random time."""
        self._block_began_s = time.monotonic()
        for number, fault in self._due():
            if fault.at == "random" and self._claim(number):
                self._inject_after(fault, self._random.uniform(0.0, self._block_s))
            elif fault.kind == NAN_FAULT:
                self._on_forward(functools.partial(self._inject_nan, number, fault))
            elif fault.at == "forward":
                self._on_forward(functools.partial(self._inject, number, fault))
            elif fault.at == "backward":
                self._in_backward(number, fault)

    def before_replay(self) -> None:
        """Inject the faults of forward and backward, whose hooks a CUDA graph does not run."""
        for number, fault in self._due():
            if fault.at in ("forward", "backward") and fault.kind != NAN_FAULT:
                self._inject(number, fault)

    def after_replay(self, gradients: Iterable[torch.Tensor]) -> None:
        """Inject a NaN fault into the gradients that a CUDA graph has computed."""
        if any(fault.kind == NAN_FAULT and self._claim(number) for number, fault in self._due()):
            for gradient in gradients:
                gradient.mul_(torch.nan)

    def begin_update(self) -> None:
        """Arm the faults that fire when the optimizer has updated only some of the parameters."""
        for number, fault in self._due():
            if fault.at == "update":
                self._update = _InUpdate(functools.partial(self._inject, number, fault))
                self._update.__enter__()

    def note_block_time(self) -> None:
        """Update the block duration used for random faults. The cap keeps a recovery from inflating it."""
        self._block_s = min(time.monotonic() - self._block_began_s, 2 * self._block_s)

    def _due(self, *, at_target: bool = False) -> list[tuple[int, Fault]]:
        """Return the faults for this rank and step. With `at_target`, use the recovery plan's step."""
        session = self._session
        if not session.live:
            return []
        rank = session.rank
        step = session.machine.step_count
        recovery_plan = session.machine.recovery_plan
        if at_target and recovery_plan is not None and recovery_plan.target is not None:
            step = recovery_plan.target
        return [(n, f) for n, f in self._faults if f.rank == rank and f.step == step]

    def _marker(self, number: int) -> Path:
        return self._run_dir / marker_name(number)

    def _claim(self, number: int) -> bool:
        private_files.make_directory(self._marker(number).parent)
        try:
            with open(self._marker(number), "x", encoding="ascii", opener=private_files.opener) as marker:
                marker.write(f"{time.time():.6f} worker {self._session.worker}\n")
        except FileExistsError:
            return False
        return True

    def _inject(self, number: int, fault: Fault, *_: object) -> None:
        if not self._claim(number):
            return
        if fault.kind == GPU_ERROR:
            self._break_device()
        self._send_signal(fault)

    def _send_signal(self, fault: Fault) -> None:
        if (
            fault.kind == "kill" and fault.wait
        ):  # a stopped process keeps its GPU memory, so it faults no peer
            self._session.prepare_exit()
        os.kill(os.getpid(), SIGNALS[fault.kind])

    def _inject_nan(self, number: int, fault: Fault, output: object) -> object:
        """Return a module's output, after the first that has a gradient has got NaN values or a NaN gradient."""
        if type(output) is tuple and output:
            return (self._inject_nan(number, fault, output[0]), *output[1:])
        if isinstance(output, torch.Tensor) and output.requires_grad and self._claim(number):
            if fault.at == "forward":
                return output * torch.nan
            output.register_hook(lambda gradient: gradient * torch.nan)
        return output

    def _break_device(self) -> NoReturn:
        """Raise a GPU error, now and in every later forward pass. It is sticky, so none of this is ever undone.

        Keepstep finds it where it would find a real one: in a collective, at a commit point, when the script fails,
        or when the rank makes no progress.
        """
        error_classifier.injected_device_error = torch.AcceleratorError(GPU_ERROR_TEXT)
        register_module_forward_pre_hook(_raise_gpu_error)
        for group_class in ForwardingGroup.__subclasses__():
            group_class.collective = lambda *_: self.check_device()  # type: ignore[method-assign]
        monitor = threading.Timer(GPU_QUERY_DELAY_S, self.check_device)
        monitor.daemon = True
        monitor.start()
        _raise_gpu_error()

    def check_device(self) -> None:
        """End this worker if a GPU error has been injected into it. Any thread."""
        if (error := error_classifier.injected_device_error) is not None:
            self._session.on_device_error(error)

    def _inject_after(self, fault: Fault, delay_s: float) -> None:
        timer = threading.Timer(delay_s, self._send_signal, (fault,))
        timer.daemon = True
        timer.start()

    def _in_backward(self, number: int, fault: Fault) -> None:
        """Inject the fault at the gradient of a second module's output, or of the only one.

        Tensor hooks do not alter the graph.
        """
        seen = 0
        watched = 0

        def arrived(_: torch.Tensor) -> None:
            nonlocal seen
            seen += 1
            if seen == min(watched, BACKWARDS_BEFORE_FAULT):
                self._inject(number, fault)

        def watch(output: object) -> None:
            nonlocal watched
            if isinstance(output, tuple) and output:
                output = output[0]
            if isinstance(output, torch.Tensor) and output.requires_grad:
                watched += 1
                output.register_hook(arrived)

        self._on_forward(watch)

    def _on_forward(self, work: Callable[[object], Any]) -> None:
        """Call `work` with each module's output until the block ends. A result other than None replaces it."""
        self._hooks.append(register_module_forward_hook(lambda module, inputs, output: work(output)))

    def end_block(self) -> None:
        """Remove the hooks."""
        while self._hooks:
            self._hooks.pop().remove()
        if self._update is not None:  # the step was skipped: nothing was updated
            self._update.__exit__(None, None, None)
            self._update = None


def _raise_gpu_error(*_: object) -> NoReturn:
    raise torch.AcceleratorError(GPU_ERROR_TEXT)


class _InUpdate(TorchFunctionMode):
    """Calls `work` after an in-place operation (a name with one trailing underscore) on a parameter."""

    def __init__(self, work: Callable[[], None]) -> None:
        super().__init__()
        self._work = work

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        name = getattr(func, "__name__", "")
        written = args[0] if args and name.endswith("_") and not name.endswith("__") else None
        tensors = written if isinstance(written, (list, tuple)) else [written]
        if any(isinstance(tensor, torch.Tensor) and tensor.requires_grad for tensor in tensors):
            self._work()
        return result
