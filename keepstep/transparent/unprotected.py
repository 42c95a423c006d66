"""The end of protection for good: how all ranks learn of it, and the hooks that they then remove. See README.md."""

from __future__ import annotations

import functools
import threading
import traceback
from collections.abc import Callable
from typing import Any

import torch

from keepstep.patching.patches import Patches
from keepstep.transparent import backward_loss, sandbox, step_values
from keepstep.transparent.loaders import scope
from keepstep.transparent.loaders.prefetching import discovery
from keepstep.transparent.process.executor_tasks import tasks
from keepstep.transparent.tensors.serving import interception
from keepstep.worker.groups.store import AgentStore
from keepstep.worker.process.inputs import input_recorder
from keepstep.worker.process.output import print_own
from keepstep.worker.process.timers import patches as timer_patches
from keepstep.worker.session.session import Session
from keepstep.worker.session.store_errors import StoreErrorGuard

_REASON_KEY = "unprotected/reason"
_RANKS_KEY = "unprotected/ranks"
_UNKNOWN_REASON = "another rank cannot be protected"


class ProtectionEnd:
    """Spreads one rank's end of protection to all, through a commit barrier. Use it on the training thread."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._counted_in: AgentStore | None = None
        self._errors = StoreErrorGuard(session, "the ranks cannot tell each other why they are unprotected")

    def count_rank(self, reason: str) -> None:
        """Note that this rank will never be protected again. The others may be, so only the last one ends it."""
        session = self._session
        store = session.store
        if store is None or store is self._counted_in:
            return
        self._counted_in = store
        with self._errors.using(store):
            if store.add(_RANKS_KEY, 1) == session.world_size:
                session.checks.disable(reason, session.machine.step_count)

    def propose(self) -> bool:
        """Return whether to signal the end in the coming barrier. A migration's switch needs its barrier first."""
        session = self._session
        reason = session.checks.disabled_reason
        if reason is None or session.machine.planned is not None:
            return False
        if (store := session.store) is not None:
            with self._errors.using(store):
                store.set(_REASON_KEY, reason.encode(errors="backslashreplace"))
        return True

    def accept(self) -> None:
        """Call after a barrier that has signaled the end.

        Every rank reports the reason, because the first report may be lost with its node. The controller would then
        take a job without snapshots for protected.
        """
        session = self._session
        if session.checks.disabled:
            return
        reason = _UNKNOWN_REASON
        if (store := session.store) is not None:
            with self._errors.using(store):
                if store.check([_REASON_KEY]):
                    reason = store.get(_REASON_KEY).decode(errors="replace")
        session.checks.disable(reason, session.machine.step_count)


def release_all(*releases: Callable[[], object]) -> None:
    """Call each function. One that fails only leaves a cost, so the script must not see its error."""
    for release in releases:
        try:
            release()
        except Exception:
            text = f"keepstep: warning: the job keeps some of protection's cost:\n{traceback.format_exc()}"
            print_own(text)


@functools.cache
@torch.compiler.disable
def remove_hooks() -> None:
    """Stop watching the script. It makes no call to CUDA, so any thread may call it, also during a graph's capture."""
    scope.is_recording = False
    backward_loss.recorder.reads_gpus = False
    release_all(
        interception.uninstall,
        tasks.uninstall,
        step_values.uninstall,
        sandbox.stop_recording,
        input_recorder.stop,
        # Both patch `Thread.start`, and only the later patch can be taken off.
        timer_patches.ignore_new_threads,
        discovery.stop_searching,
    )


@functools.cache
def after_graph_capture(callback: Callable[[], None]) -> None:
    """Call `callback` once, when the main thread has ended the capture of a CUDA graph."""

    def capture_end(original: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        original(*args, **kwargs)
        if threading.current_thread() is threading.main_thread():
            patches.remove()
            callback()

    patches = Patches()
    patches.method(torch.cuda.CUDAGraph, "capture_end", capture_end)
