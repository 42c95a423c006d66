"""A worker's exit hooks: classify why the process ends, and report it to the agent first."""

from __future__ import annotations

import atexit
import contextlib
import faulthandler
import os
import sys
import threading
import traceback
from types import TracebackType
from typing import NoReturn, TextIO

from keepstep import clock
from keepstep.core.actions import RefuseRetry
from keepstep.core.events import ExceptionRaised, ScriptEnded, ScriptFailed, UsageRejected, WorkerFinished
from keepstep.core.launch import TRANSPARENT
from keepstep.errors import REFUSED, ProtectionError, UsageError
from keepstep.exit_codes import EXIT_HARDWARE, EXIT_PEER_LOST, EXIT_USAGE, EXIT_WARMUP_FAILED
from keepstep.system import private_files
from keepstep.wire.signals import STACKS_SIGNAL
from keepstep.worker.groups.nccl import NcclFabric
from keepstep.worker.groups.status import ScriptPlace
from keepstep.worker.process import mode, script_runner
from keepstep.worker.process.cuda_graphs import may_hold_communicators
from keepstep.worker.process.errors import error_classifier
from keepstep.worker.process.errors.error_origin import (
    at_script_line,
    is_internal,
    main_thread_exception,
    move_to_script,
)
from keepstep.worker.process.errors.storage_errors import storage_error
from keepstep.worker.process.exit_status import install_status_writer
from keepstep.worker.process.output import print_own
from keepstep.worker.session.progress import LoopProgress
from keepstep.worker.session.session import Released, Session
from keepstep.worker.session.timeouts import timeout_s

NO_LOOP = "the script ended without reaching run.steps(), so it ran unprotected"
INTERNAL = "this is an error in Keepstep, not in the script. Please report it; KEEPSTEP_DISABLE=1 runs the script without Keepstep"
STDERR = 2  # the descriptor, since sys.stderr may be replaced
RETRY_DECISION_S = 60.0  # enough for a controller failover


def _register_stacks() -> TextIO | None:
    """Open the file for stack dumps, and register the signal that dumps an unresponsive process."""
    path = os.environ.get("KEEPSTEP_STACKS")
    if not path:
        return None
    try:
        file = open(path, "w", encoding="utf-8", errors="replace", opener=private_files.opener)  # noqa: SIM115
    except OSError:  # a cleanup has just removed the directory
        return None
    faulthandler.register(STACKS_SIGNAL, file=file, all_threads=True)
    return file


def _pending_exception() -> str:
    """Describe the exception that the main thread is handling, as in a `finally` block. Each line starts with "| "."""
    error = main_thread_exception()
    lines = [] if error is None else "".join(traceback.format_exception(error)).splitlines()
    return "".join(f"| {line}\n" for line in lines)


def _trace_crashes() -> None:
    """Print a traceback to stderr on a fatal signal, unless the script has enabled faulthandler itself."""
    if not faulthandler.is_enabled():
        faulthandler.enable(file=STDERR)


def _summary_of(error: BaseException) -> str:
    ours = [note for note in getattr(error, "__notes__", ()) if str(note).startswith("Keepstep: ")]
    return ". ".join([f"{type(error).__name__}: {error}"[:1000], *ours])


def _traceback_of(error: BaseException) -> str:
    return "".join(traceback.format_exception(error))[-60_000:]


def has_invalid_results(session: Session, progress: LoopProgress) -> bool:
    """Return whether the script's latest results are invalid, so that a decision to stop cannot be trusted."""
    groups = session.groups
    return progress.rewind_due or bool(groups.failed) or (groups.aborted and groups.aborted_collectives > 0)


class ExitHooks:
    """The exception hook and exit hook of a worker. Installed once per session."""

    def __init__(self, session: Session, progress: LoopProgress) -> None:
        self._session = session
        self._progress = progress
        self._failed = False
        self._pid = os.getpid()
        self._retry_refused = threading.Event()
        session.subscribe(RefuseRetry, lambda _: self._retry_refused.set())
        self._previous_hook = sys.excepthook
        sys.excepthook = self._on_exception
        script_runner.failure_hooks.append(self._on_script_failure)
        atexit.register(self._on_exit)
        self._stacks = _register_stacks()
        _trace_crashes()
        install_status_writer(session.segment.open_path)

    def dump_stacks(self) -> None:
        """Dump the stacks of all threads for diagnostics. The caller holds the GIL, so they are consistent."""
        if self._stacks is not None:
            with contextlib.suppress(OSError):
                self._stacks.write(_pending_exception())
                self._stacks.flush()
            faulthandler.dump_traceback(self._stacks, all_threads=True)

    def _on_exception(
        self, kind: type[BaseException], error: BaseException, trace: TracebackType | None
    ) -> None:
        if os.getpid() != self._pid:
            self._previous_hook(kind, error, trace)
            return
        # torch's hook, which calls this one, buffers stderr. That output would be lost if the process exited
        # here.
        with contextlib.redirect_stderr(sys.__stderr__):
            self._handle_exception(kind, error, trace)

    def _handle_exception(
        self, kind: type[BaseException], error: BaseException, trace: TracebackType | None
    ) -> None:
        self._failed = True
        session = self._session
        if isinstance(error, Released):
            self._failed = False
            return
        if isinstance(error, UsageError):
            self._report_usage_error(error, trace)
            return
        groups = session.groups
        if (
            groups.place is ScriptPlace.SETUP
            and session.live
            and not groups.observing
            and (failure := error_classifier.lost_peer(error))
        ):
            groups.abort(failure)  # DDP raises a lost peer's error itself, outside the protected loop
            session.await_restart()
        self._previous_hook(kind, error, trace)
        self._report_failure(error, self._hardware_cause(error))

    def _on_script_failure(self, error: BaseException) -> None:
        """Report a failure that has bypassed the exception hook. Hydra turns errors into `sys.exit(1)`."""
        if self._failed or os.getpid() != self._pid or self._progress.final_barriers:
            return
        cause = self._hardware_cause(error)
        if cause is not None or (not self._session.live and storage_error(error)):
            self._report_failure(error, cause)
        self._offer_retry(error)

    def _offer_retry(self, error: BaseException) -> None:
        """Ask for a replacement that repeats the step. Returns only if there will be none."""
        session = self._session
        cause = error_classifier.unintended_cause(error)
        if cause is None or isinstance(cause, UsageError) or os.getpid() != self._pid:
            return
        is_training = session.live and session.segment.step > 0 and not self._progress.final_barriers
        if not is_training or not session.retries_exceptions or session.groups.observing:
            return
        # Only in transparent mode are a survivor's results still valid after an abort.
        if mode.chosen() != TRANSPARENT and (session.groups.aborted or self._progress.rewind_due):
            return
        if self._retry_refused.is_set():  # another thread has met the same error of the GPU
            return
        code = error.code if isinstance(error, SystemExit) else None
        session.link.send(
            ExceptionRaised(
                worker=session.worker,
                summary=_summary_of(cause),
                traceback=_traceback_of(cause),
                exit_code=(code % 256 or 1) if isinstance(code, int) else 1,
                storage_error=storage_error(error, in_step=True) or "",
                hardware=error_classifier.is_hardware(error),
                step=session.segment.step,
                published=session.segment.published,
            )
        )
        # The controller may have the last step saved before it answers.
        limit_s = RETRY_DECISION_S + (session.checkpoints.timeout_s if session.checkpoints.enabled else 0.0)
        if not clock.wait(self._retry_refused.wait, limit_s):
            session.log(f"the step is not retried: the controller has not answered in {limit_s:.0f} s")

    def _device_error(self) -> Exception | None:
        fabric = self._session.fabric
        # A forked child cannot use CUDA.
        if not isinstance(fabric, NcclFabric) or os.getpid() != self._pid:
            return None
        if (error := fabric.device_error()) is not None:
            move_to_script(error)
        return error

    def _hardware_cause(self, error: BaseException) -> BaseException | None:
        return error_classifier.hardware_cause(error, self._device_error())

    def _report_failure(self, error: BaseException, hardware_cause: BaseException | None) -> None:
        """Report the exception that ends the script, or exit if a replacement can take over."""
        session = self._session
        hardware = hardware_cause is not None
        # After a device-side assert of the script, a CUDA call of Keepstep may be the first to raise.
        has_other_cause = hardware or session.groups.failed or self._device_error() is not None
        internal = not has_other_cause and is_internal(error)
        if internal and not isinstance(error, ProtectionError):
            session.log(INTERNAL)
        sys.stderr.flush()
        sys.stdout.flush()
        if session.warming_up and not hardware:
            session.checkpoints.on_warm_up_error(error)
        if session.warming_up or session.rank is None:
            session.exit_if_storage_failed(error)
            # A failed spare is replaced without affecting training.
            session.terminate("the warm-up failed", status=EXIT_WARMUP_FAILED)
        if session.groups.failed:
            session.terminate(f"a collective failed ({session.groups.failed})", status=EXIT_PEER_LOST)
        # Read before the wait, after which ranks with the same exception exit and break the groups.
        follows_abort = session.groups.aborted or self._progress.rewind_due
        # An outage gives all ranks an I/O error, and the last copies of the state must not exit.
        if not internal and (not hardware or isinstance(hardware_cause, OSError)):
            self._offer_retry(error)
        if follows_abort:
            reason = (
                "Keepstep failed during a recovery"
                if internal
                else "user code outside a step raised an exception after an aborted step"
            )
            session.terminate(reason, status=EXIT_PEER_LOST)
        self._report(hardware_cause or error, hardware=hardware, internal=internal)

    def device_failed(self, error: Exception) -> NoReturn:
        """Exit from any thread, because this process can no longer use its GPU."""
        session = self._session
        move_to_script(error)
        reason = "the GPU is unusable: " + str(error).partition("\n")[0]
        if session.groups.aborted and error_classifier.AFTER_ABORT_TEXT.search(reason):
            session.terminate(f"{reason} (after a failed collective)", status=EXIT_PEER_LOST)
        hardware = error_classifier.is_hardware(error)
        if not hardware:
            self._offer_retry(error)
        self._report(error, hardware=hardware, internal=False)
        session.terminate(reason, status=1)

    def _report(self, error: BaseException, *, hardware: bool, internal: bool) -> None:
        session = self._session
        session.link.deliver(
            ScriptFailed(
                worker=session.worker,
                summary=_summary_of(error),
                traceback=_traceback_of(error),
                hardware=hardware,
                internal=internal,
                step=session.segment.step,
                published=session.segment.published,
            )
        )
        if hardware:
            session.exit_now(EXIT_HARDWARE)

    def _report_usage_error(self, error: UsageError, trace: TracebackType | None) -> None:
        text = at_script_line(str(error), trace)
        print_own(f"{REFUSED}{text}")
        sys.stdout.flush()
        self._session.link.deliver(UsageRejected(worker=self._session.worker, message=text))
        self._session.exit_now(EXIT_USAGE)

    def _ended_early(self) -> None:
        """Report a script that exits before its loop has finished. Python does not expose the exit status
        here.
        """
        session = self._session
        if (cause := self._hardware_cause(SystemExit())) is not None:  # the script has swallowed it
            self._report_failure(cause, cause)
        if has_invalid_results(session, self._progress):
            session.terminate("the script exited based on an aborted step", status=EXIT_PEER_LOST)
        in_setup = session.groups.place is ScriptPlace.SETUP and mode.chosen() != TRANSPARENT
        if in_setup and session.rank == 0 and not session.checks.failing:
            session.log(NO_LOOP)
        session.link.deliver(
            ScriptEnded(
                worker=session.worker,
                step=session.segment.step,
                published=session.segment.published,
            )
        )

    def _on_exit(self) -> None:
        # A forked child shares the rank's connections, and must not report its end or abort its groups.
        if os.getpid() != self._pid:
            return
        session = self._session
        if not (self._failed or self._progress.final_barriers or session.released) and session.live:
            self._ended_early()
        if not self._failed and self._progress.final_barriers:
            session.segment.finished_step = self._progress.final_step
            session.link.send(
                WorkerFinished(
                    worker=session.worker,
                    step=self._progress.final_step,
                    generation=session.generation_number,
                )
            )
        # gloo's threads must not outlive the interpreter's teardown.
        with session.lock:
            fabric = session.fabric
        if isinstance(fabric, NcclFabric) and self._progress.final_barriers and session.store is not None:
            limit_s = 0.0 if self._failed else timeout_s(session, "communicator")
            fabric.may_hold_unsent_data |= may_hold_communicators()  # replays launch collectives unseen
            fabric.wait_for_peers_to_exit(session.store, session.world_size, limit_s)
        if fabric is not None:
            fabric.abort()
            fabric.wait_aborted()
        session.groups.drain()
        session.groups.detach()
        if isinstance(fabric, NcclFabric):
            fabric.release_at_exit()
        with session.exiting:  # another thread may be about to exit with its own status
            pass
