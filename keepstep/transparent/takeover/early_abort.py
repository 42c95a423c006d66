"""`EarlyAbort`: the deadline of a survivor's waits for its GPU, and the abort of NCCL that follows it.

Until the old communicators are aborted, a stream that shares a hardware queue with a failed collective never runs.
An abort gives invalid data to this rank's queued kernels and to its peers, so all survivors must consent first.
`core/worker/nccl_abort.py` has the rules. See "Waits behind a blocked GPU" in `collectives/README.md`.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Mapping
from datetime import timedelta

from torch import Tensor

from keepstep import gpu_waits
from keepstep.core.timeouts import MAX_TIMEOUT_S
from keepstep.core.types import Generation
from keepstep.core.worker import nccl_abort
from keepstep.exit_codes import EXIT_PEER_LOST
from keepstep.transparent.collectives.connections.link import LINK_ERRORS, poll_scale
from keepstep.transparent.collectives.reconnector import Reconnector
from keepstep.transparent.mirroring.rank_mirror import TransparentMirror
from keepstep.transparent.tensors import TensorState
from keepstep.worker.groups.store import AgentStore
from keepstep.worker.process.script_hold import hold_script
from keepstep.worker.session.session import Session
from keepstep.worker.session.timeouts import timeout_s

LIMIT_S = 5.0  # of one watched wait
ONE_QUEUE_LIMIT_S = 1.0  # there, a blocked GPU is the usual case
_POLL_S = 0.1
_EMERGENCY_GRACE_S = 1.0  # for the request of an emergency save to reach all ranks
_REQUEST_KEY = "early-abort/request"


def _consents_key(old: Generation) -> str:
    return f"early-abort/consents/{old.number}"


class EarlyAbort:
    """Watches `gpu_waits` from a failure until the regular abort. Call its methods without the session's lock.

    Attributes:
        holds_script: The script will never continue, so this worker must exit.
    """

    def __init__(
        self, session: Session, reconnector: Reconnector, tensors: TensorState, mirror: TransparentMirror
    ) -> None:
        self.holds_script = False
        self._session = session
        self._reconnector = reconnector
        self._tensors = tensors
        self._mirror = mirror
        self._lock = threading.RLock()
        self._ended: threading.Event | None = None  # exists while a thread watches
        self._is_exposed = False  # the script may use the output of an unfinished collective
        self._is_emergency = False
        self._expects_abort = False
        self._consented: set[int] = set()  # the numbers of those generations

    def begin(self) -> None:
        """Start watching, unless that is done or there is no communicator. The log must be frozen."""
        with self._lock:
            if self._ended is not None or not self._reconnector.nccl_generations():
                return
            self._is_exposed = nccl_abort.is_script_exposed(
                has_bypassed_log=self._reconnector.has_bypassed_log,
                has_entered_barrier=self._session.machine.attempt is not None,
            )
            self._ended = threading.Event()
            threading.Thread(
                target=self._run, args=(self._ended,), name="keepstep-gpu-waits", daemon=True
            ).start()

    def end(self) -> None:
        """Stop watching, because the old communicators have been aborted."""
        with self._lock:
            if self._ended is not None:
                self._ended.set()
            self._ended = None
            self._is_exposed = False
            self._consented.clear()

    def before_emergency_save(self) -> None:
        """Prepare for any rank's abort. No generation follows, so there is no store in which to ask."""
        self.begin()
        self._is_emergency = True
        self._hold_if_exposed()

    # ---- consenting -----------------------------------------------------------------------------

    def answer_peers(self, generation: Generation, store: AgentStore) -> None:
        """Consent at once if that costs nothing, and otherwise when a peer asks. Store errors propagate."""

        def consent_on_request() -> None:
            with contextlib.suppress(*LINK_ERRORS):  # the peer asks again in the next generation
                store.wait([_REQUEST_KEY], timedelta(seconds=MAX_TIMEOUT_S))
                self._consent(generation, store)

        if nccl_abort.consents_without_request(is_exposed=self._is_exposed):
            self._consent(generation, store)
        else:
            threading.Thread(target=consent_on_request, name="keepstep-consent", daemon=True).start()

    def _consent(self, generation: Generation, store: AgentStore) -> None:
        with self._lock:
            if generation.number in self._consented:
                return
            self._consented.add(generation.number)
            self._expects_abort |= self._is_exposed
            self._hold_if_exposed()
        for old in self._reconnector.nccl_generations():
            store.add(_consents_key(old), 1)

    def _hold_if_exposed(self) -> None:
        with self._lock:
            if self._is_exposed and not self.holds_script:
                self._tensors.serving.check_with(self._why_damaged)
                hold_script()
                self.holds_script = True

    def _why_damaged(self, pieces: Mapping[str, Tensor]) -> str | None:
        """Return why served tensors cannot be trusted, now that kernels may have run on invalid data."""
        with gpu_waits.watched():
            is_intact = self._tensors.serving.matches_update(pieces)
            if is_intact is None:
                is_intact = self._mirror.matches_update()
        return nccl_abort.why_damaged(matches_checksums=is_intact, expects_abort=self._expects_abort)

    # ---- the watching thread --------------------------------------------------------------------

    def _run(self, ended: threading.Event) -> None:
        try:
            self._watch(ended)
        except Exception:  # without this thread, the waits would have no deadline
            self._session.log_exception()
            self._session.terminate("Keepstep failed during a recovery", status=EXIT_PEER_LOST)

    def _watch(self, ended: threading.Event) -> None:
        session = self._session
        limit_s = ONE_QUEUE_LIMIT_S if gpu_waits.has_one_queue() else LIMIT_S
        while not ended.wait(_POLL_S):
            if session.checkpoints.emergency_save_due:  # the thread that would answer may be blocked
                self.before_emergency_save()
            if gpu_waits.longest_s() > limit_s and self._await_consents(limit_s):
                break
        # The lock keeps `end` from returning, after which newer communicators could be in use.
        with self._lock:
            if ended.is_set():
                return
            session.log(f"the GPU has not answered for {limit_s:g} s, so NCCL is aborted before it is read")
            self._expects_abort |= self._is_exposed
            # The monitor ends the process if this misses its deadline, or if the GPU stays busy.
            self._reconnector.abort_old_communicators(with_current=self._is_emergency)
        limit_s = timeout_s(session, "abort")
        while not ended.wait(limit_s):
            if restart := nccl_abort.after_early_abort(blocked_s=gpu_waits.longest_s(), limit_s=limit_s):
                session.terminate(restart.reason, status=restart.exit_status)

    def _await_consents(self, limit_s: float) -> bool:
        """Return True once NCCL may be aborted, or False if no wait exceeds `limit_s` any more."""
        session = self._session
        while gpu_waits.longest_s() > limit_s:
            if self._is_in_emergency():
                self.before_emergency_save()
                time.sleep(_EMERGENCY_GRACE_S)
                return True
            self._check_deadline()
            with contextlib.suppress(*LINK_ERRORS):  # a newer generation has another store
                if self._ask(self._newest_generation(), limit_s):
                    return True
            time.sleep(_POLL_S * poll_scale(session.world_size))
        return False

    def _ask(self, generation: Generation, limit_s: float) -> bool:
        """Return True once all survivors have consented in `generation`, or False if that no longer matters."""
        session = self._session
        if not (used := self._reconnector.nccl_generations(only_used=True)):
            return True
        old = used[-1]  # the earlier ones were aborted before it started
        # The recovery thread may be blocked before it has opened this generation's store.
        with contextlib.closing(AgentStore(f"g{generation.number}/")) as store:
            store.connect(session.directory.dial_store(generation), may_reconnect=lambda: False)
            store.set(_REQUEST_KEY, "1")
            self._consent(generation, store)
            while not nccl_abort.have_all_consented(store.add(_consents_key(old), 0), generation, old):
                is_outdated = self._newest_generation().number != generation.number
                if is_outdated or self._is_in_emergency() or gpu_waits.longest_s() <= limit_s:
                    return False
                self._check_deadline()
                time.sleep(_POLL_S * poll_scale(session.world_size))
        return True

    def _is_in_emergency(self) -> bool:
        return self._is_emergency or self._session.checkpoints.emergency_save_due

    def _newest_generation(self) -> Generation:
        machine = self._session.machine
        generation = machine.next_generation or machine.generation
        assert generation is not None
        return generation

    def _check_deadline(self) -> None:
        limit_s = timeout_s(self._session, "members")
        if restart := nccl_abort.while_awaiting_consents(blocked_s=gpu_waits.longest_s(), limit_s=limit_s):
            self._session.terminate(restart.reason, status=restart.exit_status)
