"""Calls whose results no other process could repeat, such as the sampling of an inference engine. See README.md."""

from __future__ import annotations

import pickle
import threading
from collections.abc import Callable
from typing import Any

import torch

from keepstep.transparent import notices
from keepstep.transparent.collectives.issuer import Issuer
from keepstep.transparent.collectives.operations.log import CollectiveLog
from keepstep.transparent.collectives.operations.results import Key, WarmupResultCache
from keepstep.transparent.collectives.tap import Tap
from keepstep.worker.session.session import Session
from keepstep.worker.tensors import rng
from keepstep.worker.tensors.buffers import memory_of

# Per step segment. A warm-up draws the later samples itself, which only takes longer.
MAX_KEPT_BYTES = 32 << 20

_CHANNEL = "samples"


class SampleRecorder:
    """Keeps a rank's samples for its warm-ups and drills. It never communicates, so each rank may draw any number."""

    def __init__(
        self, session: Session, log: CollectiveLog, issuer: Issuer, results: WarmupResultCache
    ) -> None:
        self._session = session
        self._log = log
        self._issuer = issuer
        self._results = results
        self._kept_bytes = 0
        self._is_drawing = False

    @property
    def live_step(self) -> int | None:
        """The number of committed steps, or None in a warm-up or a drill."""
        return None if self._session.groups.warming_up else self._session.machine.step_count

    def clear(self) -> None:
        """Start a new step segment."""
        self._kept_bytes = 0

    def expect(self) -> None:
        """Note that the later collectives of this step segment may carry what some rank computed from its samples."""
        if self.live_step is not None:
            with self._log.lock:
                self._log.follows_samples = True

    def draw(self, name: str, sample: Callable[[], Any]) -> Any:
        """Return the result of `sample`. A warm-up or a drill gets the rank's instead, if that was recorded.

        Args:
            name: Describes the call. A warm-up only takes a result that has this name and call site.
            sample: May advance the global random generators, but must not communicate or change the script's objects.
        """
        self.expect()
        # The calls of other threads have no order by which to find them again.
        is_main_thread = threading.current_thread() is threading.main_thread()
        if self._is_drawing or not is_main_thread or not self._log.retains:
            return sample()
        key = self._results.key(name, 1)
        is_live = self.live_step is not None
        if not is_live and (data := self._recorded(name, key)):
            result, generators = pickle.loads(data)  # noqa: S301 (from the rank, with its snapshot)
            rng.restore(generators)
            return result
        self._is_drawing = True
        try:
            result = sample()
        finally:
            self._is_drawing = False
        if is_live:
            self._record(name, key, result)
        return result

    def _record(self, name: str, key: Key | None, result: object) -> None:
        tap = self._issuer.tap
        if tap is None and self._kept_bytes > MAX_KEPT_BYTES:
            return
        try:
            data = pickle.dumps((result, rng.capture()))
        except Exception as error:
            notices.add(f"a rank's samples cannot be recorded ({error!r}), so those of a drill will differ")
            data = b""
        self._kept_bytes += len(data)
        if key is not None and self._kept_bytes <= MAX_KEPT_BYTES:
            self._results.record(key, data)
        if tap is not None:
            _write_to_tap(tap, name, data)

    def _recorded(self, name: str, key: Key | None) -> memoryview | None:
        tap = self._issuer.tap
        return self._results.lookup(key) if tap is None else _read_from_tap(tap, name)


def _write_to_tap(tap: Tap, name: str, data: bytes) -> None:
    """Record the size first, because a tap can only fill a buffer that fits."""
    tap.issued(_CHANNEL, name, [])([torch.tensor([len(data)], dtype=torch.int64, device="cpu")])
    if data:
        tap.issued(_CHANNEL, name, [])([torch.frombuffer(bytearray(data), dtype=torch.uint8)])


def _read_from_tap(tap: Tap, name: str) -> memoryview | None:
    size = torch.zeros(1, dtype=torch.int64, device="cpu")
    if not tap.answer(_CHANNEL, name, [], [size]) or not int(size):
        return None
    data = torch.empty(int(size), dtype=torch.uint8, device="cpu")
    tap.answer(_CHANNEL, name, [], [data])
    return memory_of(data)


#: This process's recorder, from `init_process_group` on. Model-aware mode has none.
recorder: SampleRecorder | None = None
