"""A thread that measures how long this rank's communication has stood still, for the controller's retries.

The controller sees which collectives the hosts have entered (`keepstep.core.detection.retries`). Only the worker can
tell whether data still flows, whether its GPU has reached the collective, and whether it could repeat it.
"""

from __future__ import annotations

import atexit
import threading
from collections.abc import Hashable
from typing import TYPE_CHECKING

from keepstep.wire.shared_memory import Phase
from keepstep.worker.session.timeouts import timeout_s
from keepstep.worker.transfer.pinned import tolerate_graph_capture

if TYPE_CHECKING:
    from keepstep.worker.session.session import Session

INTERVAL_S = 1.0
_JOIN_S = 5.0


class StallWatch:
    """Keeps `stalled_s` in the worker's shared-memory segment up to date."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._position: Hashable = None
        self._activity: Hashable = None
        self._stalled_s = 0.0
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name="keepstep-stalls", daemon=True)

    def start(self) -> None:
        self._thread.start()
        atexit.register(self._stop)

    def _stop(self) -> None:
        """End the thread, which must not be inside PyTorch when the interpreter exits."""
        if self._thread.is_alive():
            self._stopped.set()
            self._thread.join(_JOIN_S)

    def _run(self) -> None:
        while not self._stopped.wait(INTERVAL_S):
            try:
                stalled_s = self._sample()
            except (RuntimeError, OSError):  # a failed device or connection is reported by its user
                stalled_s = self._stalled_s = 0.0
            self._session.segment.stalled_s = stalled_s

    def _sample(self) -> float:
        session = self._session
        before, self._activity = self._activity, self._activity_while_waiting()
        # Counting samples leaves out the time in which this process was paused or starved.
        is_stalled = before is not None and before == self._activity
        self._stalled_s = self._stalled_s + INTERVAL_S if is_stalled else 0.0
        is_due = is_stalled and self._stalled_s >= timeout_s(session, "collective")
        return self._stalled_s if is_due and session.groups.can_retry() else 0.0

    def _activity_while_waiting(self) -> Hashable:
        """Return `GlooFabric.activity`, or None unless this rank has waited for peers since the last sample."""
        session = self._session
        groups, segment, fabric = session.groups, session.segment, session.fabric
        position = (segment.generation, segment.phase_since_ns, groups.collectives)
        has_moved, self._position = position != self._position, position
        if has_moved or fabric is None or groups.aborted or groups.observing or not segment.step:
            return None
        if session.device_type == "cuda":
            tolerate_graph_capture()
        # This goes first, because it selects the thread's GPU.
        if fabric.is_held_up_locally():
            return None
        return fabric.activity() if groups.any_pending() or segment.phase is Phase.GATE else None
