"""`WaitWatcher`: the thread that ends waits for ranks that are late, misaligned or gone."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator

from keepstep.core.actions import ExpireTimeout
from keepstep.core.events import ScriptFailed
from keepstep.core.failure_reports import RECORD_CHECK
from keepstep.core.process_status import RANKS_MISSING
from keepstep.exit_codes import EXIT_FAILED, EXIT_PEER_LOST
from keepstep.transparent.collectives.connections.alignment import (
    AlignmentCheck,
    declare_misaligned,
    was_found_misaligned,
)
from keepstep.transparent.collectives.connections.link import LINK_ERRORS, GenerationGroups
from keepstep.transparent.collectives.connections.timeouts import (
    COMMIT_BARRIER,
    TimeoutClock,
    Wait,
)
from keepstep.transparent.collectives.issuer import Issuer
from keepstep.transparent.collectives.operations.log import FULL
from keepstep.wire.memory.flight_recorder import group_label
from keepstep.worker.groups.nccl import NcclFabric
from keepstep.worker.process.cuda_graphs import tolerate_graph_capture
from keepstep.worker.session.session import Session
from keepstep.worker.session.store_errors import StoreErrorGuard

WATCH_INTERVAL_S = 0.25
JOIN_S = 5.0

LATE_RANK = "a rank did not reach optimizer.step() within the process group's timeout of {limit_s:g} s. Raise the timeout."
WAITS_ALONE = "the replacement took another path: it and the other ranks wait for each other"


class WaitWatcher:
    """Checks this rank's waits, which the training thread notes in `clock` and `alignment`.

    Its own thread, the fabric's and the training thread set its flags. None is ever cleared, so they need no lock.

    Attributes:
        misaligned: The ranks reach different numbers of commit points, so barriers must not be used again.
        on_poll: Called by the thread every `WATCH_INTERVAL_S`. It must not raise.
    """

    def __init__(self, session: Session, issuer: Issuer) -> None:
        self._session = session
        self._log = issuer.log
        self._issuer = issuer
        self.alignment = AlignmentCheck(issuer.log, issuer.table)
        self.clock = TimeoutClock(issuer.log, issuer.direct, issuer.table, session.segment)
        session.subscribe(ExpireTimeout, lambda _: self.clock.expire())
        self.misaligned = False
        self.on_poll: Callable[[], None] = lambda: None
        self._ended = threading.Event()  # no more commit points follow
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="keepstep-waits", daemon=True)

    def attach(self, link: GenerationGroups) -> None:
        """Watch a new generation's connections."""
        if isinstance(link.fabric, NcclFabric):
            link.fabric.may_abort = self._may_abort
            link.fabric.retries_steps = False
        link.fabric.on_hangup = lambda host: self._on_hangup(link, host)
        if self._thread.ident is None:
            self._thread.start()

    def note_final_barrier(self) -> None:
        """Allow peers to exit from now on."""
        self._ended.set()

    @contextlib.contextmanager
    def stopping(self) -> Iterator[None]:
        """Stop the thread, and wait for it after the block, which closes the connections."""
        self._ended.set()
        self._closed.set()
        yield
        if self._thread.is_alive():
            self._thread.join(JOIN_S)

    def gives_up(self) -> bool:
        """Return whether no further commit barrier can be passed."""
        return self.misaligned or self._session.released

    def is_past_recovery(self) -> bool:
        """Return whether no recovery would follow a failure."""
        return self._ended.is_set() or self._session.released or self._session.groups.observing

    def _may_abort(self) -> bool:
        is_blocked = self._issuer.direct.any_running and self._session.groups.aborted
        return self.is_past_recovery() and not is_blocked

    def _on_hangup(self, link: GenerationGroups, host: str) -> bool:
        """A peer's exit is only a failure if this rank still needs it. Returns False to be called again."""
        if not self._ended.is_set():
            with contextlib.suppress(*LINK_ERRORS):
                if was_found_misaligned(link):  # without the barrier at exit, a peer may simply have finished
                    self._on_misaligned()
        tolerate_graph_capture()
        is_idle = not (self._log.pending or self._issuer.direct.poll(link))
        if is_idle and (self._ended.is_set() or self._log.in_setup):
            return False
        link.fail(f"lost the connection to a rank at {host}")
        return self._session.groups.aborted or self._session.groups.observing

    def _watch(self) -> None:
        session = self._session
        errors = StoreErrorGuard(session, "ranks with different numbers of steps are not detected")
        while not self._closed.wait(WATCH_INTERVAL_S):
            tolerate_graph_capture()
            self.on_poll()
            if session.released and session.groups.aborted:
                if self._issuer.direct.any_running:
                    session.terminate(
                        "the other ranks have exited during a collective", status=EXIT_PEER_LOST
                    )
                self._log.fail_pending(RuntimeError("the other ranks have exited"))
            with errors.using(session.store):
                try:
                    self._check_waits()
                except RuntimeError:
                    session.check_device()  # a broken GPU is reported as the script's error
                    raise

    def _check_waits(self) -> None:
        log, dispatcher = self._log, self._issuer.dispatcher
        table = self._issuer.table
        self._session.longest_group_timeout_s = max(
            map(table.timeout_s, list(table.timeouts_s)), default=None
        )
        full = log.problems.get(FULL)
        if full is not None and log.retains and not log.in_setup:  # the next commit point may be far off
            self._session.checks.failed(RECORD_CHECK, str(full), self._session.machine.step_count)
        link = None if dispatcher is None or dispatcher.link.is_broken else dispatcher.link
        wait = self.clock.expired(None if self._issuer.is_reconnecting() else link)
        if link is not None and wait is not None:
            self._on_timeout(link, wait)
        if link is not None and not self._ended.is_set() and self.alignment.is_misaligned(link):
            self._on_misaligned()

    def _on_timeout(self, link: GenerationGroups, wait: Wait) -> None:
        """Do what the group's backend would. The commit barrier is not the script's, so it only ends protection."""
        session = self._session
        spec = self._issuer.table.specs.get(wait.group)
        if spec is None:
            return  # the training thread has since destroyed the group and committed, so the wait is over
        group = f"the process group of ranks {group_label(spec.ranks, 0)}"
        if wait.operation == COMMIT_BARRIER:
            session.checks.disable(LATE_RANK.format(limit_s=wait.limit_s), session.machine.step_count)
            declare_misaligned(link)
            self._on_misaligned()
            return
        text = f"Timed out after {wait.limit_s:g} s in {wait.operation} on {group}: {RANKS_MISSING}"
        if spec.uses_nccl:  # the training thread may be blocked on the GPU
            failure = ScriptFailed(
                worker=session.worker, summary=text, traceback="", step=session.segment.step
            )
            session.link.deliver(failure)
            session.terminate(text, status=EXIT_FAILED)
        session.log(text)  # DDP reports the failure of a bucket in other words
        self._issuer.give_up_group(spec, text)

    def _on_misaligned(self) -> None:
        """During a replay, the likely cause is the replacement. Releasing the barrier would mismatch collectives."""
        agreement = self._issuer.agreement
        if self._issuer.is_replacement:
            self._issuer.on_diverged(WAITS_ALONE)
        elif agreement is None or not agreement.has_replacements:
            self.misaligned, self._issuer.counts_unlogged = True, False
            self._ended.set()
