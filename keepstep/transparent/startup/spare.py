"""Start a worker of a transparent job that has no rank yet. Must not import torch.

A spare runs the script in the sandbox until the script needs its rank: to read a rank variable, to initialize CUDA
or to call `init_process_group`. It also waits before it contacts a service or binds a fixed port.

A snapshot holds device indices, so a replacement must have the lost rank's
LOCAL_RANK. Its devices are reordered to match, which is only possible before CUDA is initialized.
"""

from __future__ import annotations

import os
import sys
import threading
import time
from pathlib import Path
from typing import Any, NoReturn

from keepstep.core.actions import StartDrill
from keepstep.core.events import RestoreFailed
from keepstep.exit_codes import EXIT_OUTDATED, EXIT_RANK_READ, EXIT_SANDBOX_REMOVED, EXIT_WARMUP_FAILED
from keepstep.patching.patches import Patches
from keepstep.system.paths import exists
from keepstep.transparent import sandbox
from keepstep.transparent.checkpointing import start as checkpoint_start
from keepstep.transparent.drill import room
from keepstep.transparent.drill.launcher import DrillLauncher
from keepstep.transparent.sandbox import early_warm_up
from keepstep.transparent.sandbox.inputs.differences import why_outdated
from keepstep.transparent.sandbox.inputs.service import process_inputs
from keepstep.transparent.sandbox.inputs.watch import SpareInputs
from keepstep.transparent.sandbox.network import guard
from keepstep.transparent.sandbox.network.ports import PrivatePorts
from keepstep.transparent.startup.preparation import IdlePreparation
from keepstep.wire.memory import background
from keepstep.worker.process import local_rank, output
from keepstep.worker.process.output import print_own
from keepstep.worker.session import rank_environment
from keepstep.worker.session.startup import spare_start

# A file in the node's segment directory: this job's script cannot be run up to where it needs its rank.
_WAIT_AT_START = "spares-wait-at-start"
NVML_CHECK = "PYTORCH_NVML_BASED_CUDA_CHECK"  # keeps torch.cuda.is_available() from initializing the driver
_MAX_BUSY_S = 60
_BUSY_CPU_SHARE = 0.01


class _Spare:
    """Waits for a rank on behalf of the script."""

    def __init__(self) -> None:
        self._waiter = spare_start.RankWaiter(self._on_message)
        self._drills = DrillLauncher(self._waiter.send)
        self._marker = Path(os.environ["KEEPSTEP_PAGE"]).with_name(_WAIT_AT_START)
        self._background = background.mark(self._marker.parent, background.SPARE, os.getpid())
        self._ran_ahead = False
        self._was_supplied = False
        self._is_waiting = threading.Event()
        self._set_nvml_check = False
        self._preparation = IdlePreparation()
        self._input_watch: SpareInputs | None = None

    def start(self) -> None:
        """Enter the sandbox, and return when the script may start."""
        waits = exists(self._marker)
        try:
            sandbox.enter()
        except OSError:  # as during a cleanup, which must not count as this spare's failure
            spare_start.report_storage_failure(succeeded=False)
            raise
        self._was_supplied = sandbox.fetch_history()
        rank_environment.guard_rank_variables(
            self._wait,
            on_other_device=self._keep_local_rank_or_exit,
            gpu_target=self._waiter.gpu_target,
            on_missing_gpu=_refuse_rank,
        )
        self._waiter.uncontained_reason = sandbox.why_uncontained()
        if waits or self._waiter.uncontained_reason or local_rank.device_order_is_fixed():
            rank_environment.await_final()
            return
        self._ran_ahead = True
        guard.install(self._before_contact, sandbox.scratch_directory(), is_drill=False)
        if local_rank.cuda_devices() and NVML_CHECK not in os.environ:
            os.environ[NVML_CHECK], self._set_nvml_check = "1", True

    def _wait(self) -> int:
        self._is_waiting.set()
        self._background.unmark()
        needs_reordering = self._ran_ahead and not rank_environment.local_rank_is_virtual()
        if needs_reordering and local_rank.device_order_is_fixed():
            self._give_up_running_ahead("initialized a GPU driver")
        self._exit_if_damaged()
        self._preparation.begin()
        self._exit_if_outdated()
        rank = self._waiter.wait(self._while_idle)
        # From here on, the ranks wait for this worker, so its log must not block it.
        output.write_in_background(int(os.environ["KEEPSTEP_WORKER"]))
        self._exit_if_damaged()
        if process_inputs().known.shared is None:
            self._exit_if_outdated()
        self._preparation.end()
        self._drills.close()
        if self._waiter.is_early:
            if not self._ran_ahead:
                guard.install(self._before_contact, sandbox.scratch_directory(), is_drill=False)
            early_warm_up.begin(lambda: room.reason_to_stop("the spare's node"))
        else:
            guard.lift()
            if self._waiter.migrating:
                sandbox.before_leaving(PrivatePorts(only_if_taken=True).claim_real_ports)
        if self._set_nvml_check:
            os.environ.pop(NVML_CHECK, None)
        sandbox.fetch_history(rank)
        sandbox.replay_answers(rank)
        sandbox.wake(rank)
        return rank

    def _while_idle(self) -> None:
        self._exit_if_damaged()
        self._preparation.poll()
        # A prestarted process has no connection, and shares its node with a rank that checks the same files.
        if (welcome := self._waiter.welcome) is None:
            return
        inputs = process_inputs()
        if self._input_watch is None:
            worker = int(os.environ["KEEPSTEP_WORKER"])
            self._input_watch = SpareInputs(
                inputs, worker=worker, world_size=welcome.world_size, send=self._waiter.send
            )
        if self._input_watch.is_due():
            if inputs.known.shared is None or self._input_watch.has_differences:
                self._exit_if_outdated()
            if inputs.known.shared is not None:
                self._input_watch.run()

    def _exit_if_damaged(self) -> None:
        """Make way for a new spare, because the files that the script has written so far are gone."""
        if sandbox.is_damaged():
            self._drills.close()
            os._exit(EXIT_SANDBOX_REMOVED)

    def _exit_if_outdated(self) -> None:
        """A spare that starts during the ranks' setup has no record yet, and reads the files as they are."""
        sandbox.fetch_history()
        if reason := why_outdated(process_inputs().known, was_supplied=self._was_supplied):
            print_own(f"keepstep: this spare exits, because {reason}")
            self._drills.close()
            os._exit(EXIT_OUTDATED)

    def _on_message(self, message: object) -> None:
        if isinstance(message, StartDrill):
            self._drills.start(message, self._waiter.gpu_target(message.rank))

    def _before_contact(self, contact: guard.ServiceContact) -> None:
        if not self._waiter.is_early:
            if not contact.can_wait:
                self._give_up_running_ahead(f"was about to use {contact.peer}")
            print_own(f"keepstep: waiting for a rank before using {contact.peer}")
            if threading.current_thread() is not threading.main_thread():
                self._let_main_thread_run()
        rank_environment.await_final()
        early_warm_up.stop(f"the script was about to use {contact.peer}")

    def _let_main_thread_run(self) -> None:
        """Do not report a spare as idle during its imports. But the main thread may be waiting for this one."""
        for _ in range(_MAX_BUSY_S):
            used_s = time.process_time()
            if self._is_waiting.wait(1.0) or time.process_time() - used_s < _BUSY_CPU_SHARE:
                return

    def _give_up_running_ahead(self, action: str) -> NoReturn:
        self._marker.touch()
        print_own(
            f"keepstep: the script {action} before it needed its rank: this spare exits, and "
            "later ones wait before the script's first line"
        )
        os._exit(EXIT_RANK_READ)

    def _keep_local_rank_or_exit(self, rank: int, slot: int, wanted: int) -> bool:
        """Accept the device at index `wanted` if no other rank can be using it. Otherwise exit."""
        devices = local_rank.cuda_devices()
        single_node = os.environ.get("GROUP_WORLD_SIZE") == "1"
        if (single_node and not self._waiter.migrating) or 0 < len(devices) <= wanted:
            return True
        reason = (
            f"slot {slot} cannot take LOCAL_RANK={wanted}, because it has no GPU or its devices cannot be "
            "reordered. Give each spare its own GPU, or use --virtual-local-rank"
        )
        _refuse_rank(rank, reason)


def _refuse_rank(rank: int, reason: str) -> NoReturn:
    spare_start.report_once(lambda worker: RestoreFailed(worker=worker, rank=rank, reason=reason, retry=True))
    os._exit(EXIT_WARMUP_FAILED)


def start() -> None:
    """Make this process a spare. Call it before the script starts, while there is only one thread."""
    _Spare().start()


def await_restart() -> None:
    """Wait for a rank before the script starts. It then runs as in a first start, or resumes from a checkpoint."""
    waiter = spare_start.RankWaiter()
    rank_environment.guard_rank_variables(waiter.wait, gpu_target=waiter.gpu_target)
    rank_environment.await_final()
    generation, spec = waiter.generation, waiter.welcome and waiter.welcome.checkpoints
    if spec and generation is not None and generation.fresh and generation.checkpoint:
        checkpoint_start.begin(spec, generation, int(os.environ["RANK"]))


def wait_before_cuda_init() -> None:
    """Make the initialization of CUDA wait for the rank. Call it once torch is imported."""
    cuda: Any = sys.modules["torch.cuda"]
    if (initialize := getattr(cuda, "_lazy_init", None)) is None:
        return  # jobs on GPUs are unprotected then; see `torch_internals`

    def wait_and_initialize() -> None:
        rank_environment.await_final()
        patches.remove()
        initialize()

    patches = Patches()
    patches.assign(cuda, "_lazy_init", wait_and_initialize)
