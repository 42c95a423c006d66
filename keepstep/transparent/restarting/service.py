"""Runs a rank's `SetupLookups` and `RestartGuard` until its first update, and reports to the controller.

Only rank 0 notes its lookups and must load the checkpoint, because it may broadcast what it has found. A thread then
polls for the first save. So training runs without patches, and any rank, thread or process may be the one that saves.
"""

from __future__ import annotations

import json
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable
from typing import Any, NoReturn

from keepstep import clock
from keepstep.core.events import RestartChecked, ScriptSaveFound
from keepstep.core.launch import SCRIPT_SAVES_VARIABLE
from keepstep.core.types import ScriptSaves
from keepstep.patching.patches import Patches
from keepstep.transparent.checkpointing.recognition import count_updates
from keepstep.transparent.restarting.guard import RestartGuard
from keepstep.transparent.restarting.lookups import SetupLookups
from keepstep.worker.process.output import print_own
from keepstep.worker.session.startup import spare_start

MIN_POLL_S = 0.5
MAX_POLL_S = 30.0
_END_WAIT_S = 60.0
# Another rank may pass its first update while rank 0 is being stopped, but not the collectives of its next step.
_GUARDED_UPDATES = 2
# In these, torch.distributed.checkpoint and DeepSpeed step only to create the state that they then load into.
_EMPTY_UPDATES = ("_init_optim_state", "initialize_optimizer_states")


class RestartEvidence:
    """The steps of one process, in the order of their calls. Each does nothing unless the controller has asked.

    Attributes:
        send: Sends an event through the worker's session, once it has one.
    """

    def __init__(self) -> None:
        self.send: Callable[[Any], object] | None = None
        self._request: str | None = None
        self._rank: str | None = None
        self._worker = 0
        self._copies = ""
        self._guard: RestartGuard | None = None
        self._lookups: SetupLookups | None = None
        self._updates = 0

    def take_request(self) -> None:
        """Remove the controller's request from the environment, which drills and the script's children inherit."""
        self._request = os.environ.pop(SCRIPT_SAVES_VARIABLE, None)

    def before_script(self) -> None:
        """Call in a process that has its rank, and runs the script on the real files."""
        if self._request is None:
            return
        self._rank = os.environ["RANK"]
        self._worker = int(os.environ["KEEPSTEP_WORKER"])
        if fields := json.loads(self._request):
            self._copies = f"{os.environ['KEEPSTEP_RUN_DIR']}/replaced/worker-{self._worker}"
            world_size = int(os.environ["WORLD_SIZE"])
            self._guard = RestartGuard(
                ScriptSaves(**fields),
                rank=int(self._rank),
                world_size=world_size,
                copies=self._copies,
                lasting=Patches(),
                reject=self._reject,
            )
            self._guard.require_visible_checkpoint()

    def after_torch_import(self) -> None:
        """Begin to note lookups. The patches would slow that import down."""
        if self._rank == "0":
            self._lookups = SetupLookups()

    def watch_updates(self) -> None:
        """Learn of updates through PyTorch's public hook, in a process for which transparent mode is unavailable."""
        if self._guard is not None or self._lookups is not None:
            import torch
            from torch.optim.optimizer import register_optimizer_step_pre_hook

            def notify() -> None:
                self.before_update()

            # A graph break is an error with `fullgraph=True`. Rank 0 needs only one call, which tracing can make.
            untraced: Any = (
                torch.compiler.assume_constant_result if self._rank == "0" else torch.compiler.disable
            )
            hook = untraced(notify)
            # The hook stays, because PyTorch iterates over the hooks while it runs.
            register_optimizer_step_pre_hook(lambda *_: hook())

    def before_update(self, *, is_commit_point: bool = True) -> None:
        """End the setup. It never returns if a restarted script has not loaded its newest checkpoint."""
        guard = self._guard
        lookups = self._lookups
        if guard is None and lookups is None:
            return
        if any(frame.f_code.co_name in _EMPTY_UPDATES for frame, _ in traceback.walk_stack(sys._getframe())):
            return
        self._updates += 1
        if guard is not None and self._updates == 1:
            # Elsewhere a graph may be capturing, or the optimizers are not tracked.
            updates = count_updates() if is_commit_point and self.send is not None else None
            path = (
                guard.require_loaded("train", has_updates=updates is not None) if self._rank == "0" else None
            )
            self._report(
                RestartChecked(
                    worker=self._worker,
                    path=path and _printable(path),
                    updates=updates,
                    is_commit_point=is_commit_point,
                )
            )
        if lookups is not None:
            self._lookups = None
            lookups.stop()
            if lookups.first_omitted is not None:
                print_own(
                    f"keepstep: the setup used too many files to note them all, such as {lookups.first_omitted!r}. "
                    "If the script resumes from one that was left out, it restarts only with --max-restarts."
                )
            if not lookups.is_empty():
                arguments = (lookups, time.time_ns())
                threading.Thread(
                    target=self._await_save, args=arguments, name="keepstep-saves", daemon=True
                ).start()
        if guard is not None and (self._rank == "0" or self._updates >= _GUARDED_UPDATES):
            self._guard = None
            guard.stop()

    def script_succeeded(self) -> None:
        """A script that exits because its output exists must not make the failed job succeed."""
        if self._guard is not None and self._rank == "0":
            self._guard.require_loaded("end")

    def _await_save(self, lookups: SetupLookups, since_ns: int) -> None:
        interval_s = MIN_POLL_S
        pause_s = 0.0
        folder = None
        while folder is None:
            clock.sleep(max(interval_s, pause_s))
            interval_s = min(MAX_POLL_S, 1.05 * interval_s)
            began_s = clock.running_s()
            began_cpu_s = time.thread_time()
            folder = lookups.find_saves(since_ns)
            # Searching may take 1% of a core, and keep shared storage busy for a tenth of the time.
            pause_s = max(100 * (time.thread_time() - began_cpu_s), 10 * (clock.running_s() - began_s))
        if folder == _printable(folder):  # messages hold only UTF-8
            self._report(
                ScriptSaveFound(worker=self._worker, saves=ScriptSaves(folder=folder, since_ns=since_ns))
            )

    def _reject(self, why: str) -> NoReturn:
        text = _printable(f"in rank {self._rank}, {why}")
        if os.path.isdir(self._copies):
            text += f". The files that its setup has replaced are kept in {_printable(self._copies)}"
        self._report(RestartChecked(worker=self._worker, rejection=text))
        # An exception would run the script's handlers, which may save. So may its handler of SIGTERM, but the
        # guard is still in force.
        clock.sleep(_END_WAIT_S)
        print_own(f"keepstep: the restarted script was stopped: {text}")
        os._exit(1)

    def _report(self, event: object) -> None:
        if self.send is None:
            spare_start.report_once(lambda worker: event)
        else:
            self.send(event)


def _printable(text: str) -> str:
    return text.encode(errors="backslashreplace").decode()


restart_evidence = RestartEvidence()
