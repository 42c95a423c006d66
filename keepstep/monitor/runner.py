"""Polls each health source in its own thread, so that a hung driver blocks only that source.

Signals reach the agent's event loop through one bounded queue and are not interpreted here. A source that
fails or hangs is reported with a signal of kind "source".
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import logging
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace

from keepstep import clock
from keepstep.core.events import HealthSeen, SignalSeen
from keepstep.monitor.source import NotHereError, Place, Source

MAX_WAITING = 2048  # queued signals; the oldest are dropped first
MAX_SIGNALS = 256  # per message
_REQUIRES = "requires"  # begins the status of a source that this machine lacks
MAX_SIGNALS_PER_POLL = 1024
DEADLINE_S = 20.0
POLL_S = 1.0
CLOSE_TIMEOUT_S = 0.5

log = logging.getLogger(__name__)


class SourceRunner:
    """Runs the health sources of one node. `run` polls until cancelled.

    `asked` lists the sources that the user requested explicitly. If one of those is unavailable, a warning is
    logged; for the others, this only appears in the health report. `place` is the one that the sources share.
    """

    def __init__(
        self,
        node: str,
        sources: Sequence[Source],
        *,
        log_line: Callable[[str, str], None] | None = None,
        asked: Sequence[str] = (),
        deadline_s: float = DEADLINE_S,
        place: Place | None = None,
    ) -> None:
        self._place = place or Place(node)
        self._node = node
        self._log_line = log_line or (lambda text, level: None)
        self._asked = frozenset(asked)
        self._deadline_s = deadline_s
        self._waiting: collections.deque[SignalSeen] = collections.deque(maxlen=MAX_WAITING)
        self._runners = [_Runner(source, self._report_status, self._put) for source in sources]
        self._loop: asyncio.AbstractEventLoop | None = None
        self._filled = asyncio.Event()
        self._hanging: set[str] = set()

    def use_gpus(self, names: tuple[str, ...]) -> None:
        """Attribute later signals about these GPUs to the slots 0, 1 and so on."""
        self._place.visible = names

    async def run(self, send: Callable[[HealthSeen], None]) -> None:
        """Poll until cancelled, and send the signals in messages of at most `MAX_SIGNALS`."""
        self._loop = asyncio.get_running_loop()
        for runner in self._runners:
            runner.thread.start()
        try:
            while True:
                # In Python 3.11, wait_for swallows a cancellation that coincides with the event.
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(POLL_S):
                        await self._filled.wait()
                self._filled.clear()
                self._check_for_hangs(clock.running_s())
                while self._waiting:
                    count = min(MAX_SIGNALS, len(self._waiting))
                    send(
                        HealthSeen(
                            node=self._node, signals=tuple(self._waiting.popleft() for _ in range(count))
                        )
                    )
        finally:
            self._loop = None
            for runner in self._runners:
                runner.stop.set()
            deadline_s = time.monotonic() + CLOSE_TIMEOUT_S
            for runner in self._runners:  # these are daemon threads, so a hung one is abandoned
                runner.thread.join(max(0.0, deadline_s - time.monotonic()))

    # ---- called from the threads ------------------------------------------------------------------

    def _put(self, signals: Iterable[SignalSeen]) -> None:
        loop = self._loop
        for count, signal in enumerate(signals):
            if count >= MAX_SIGNALS_PER_POLL:
                break
            self._waiting.append(signal)
            # These need fixing by hand, and the policy would show at most one in each cooldown.
            if signal.kind == "unreadable" or (signal.kind == "source" and signal.value):
                self._log_line(f"health source {signal.source}: {signal.detail}", "warning")
        if loop is not None:
            with contextlib.suppress(RuntimeError):  # the loop has been closed
                loop.call_soon_threadsafe(self._filled.set)

    def _report_status(self, source: str, severity: str, detail: str) -> None:
        """Report the status of a source itself."""
        if severity != "info" or (detail.startswith(_REQUIRES) and source in self._asked):
            self._log_line(f"health source {source}: {detail}", "warning")
        else:
            log.info("health source %s: %s", source, detail)
        self._put(
            [
                SignalSeen(
                    node=self._node, source=source, kind="source", severity=severity, detail=detail[:500]
                )
            ]
        )

    def _check_for_hangs(self, now_s: float) -> None:
        for runner in self._runners:
            began_s, name = runner.began_s, runner.source.name
            hangs = began_s is not None and now_s - began_s > self._deadline_s
            if hangs and name not in self._hanging:
                self._hanging.add(name)
                self._report_status(name, "warn", f"has not responded for {self._deadline_s:g} s")
            elif not hangs and name in self._hanging:
                self._hanging.discard(name)
                self._report_status(name, "info", "is responding again")


class _Runner:
    """Runs one source in a thread. `began_s` is the start time of the call in progress, if any."""

    def __init__(
        self,
        source: Source,
        state: Callable[[str, str, str], None],
        put: Callable[[Iterable[SignalSeen]], None],
    ) -> None:
        self.source = source
        self.stop = threading.Event()
        self.began_s: float | None = None
        self._report_status, self._put = state, put
        self._failing = ""
        self._polled_s = time.monotonic()  # when the last poll that succeeded began
        self.thread = threading.Thread(target=self._run, name=f"health-{source.name}", daemon=True)

    def _run(self) -> None:
        try:
            self.began_s = clock.running_s()
            self.source.start()
            self._report_status(self.source.name, "info", "running")
            while not self.stop.is_set():
                self._poll()
                self.stop.wait(self.source.interval_s)
        except NotHereError as error:
            self._report_status(self.source.name, "info", f"{_REQUIRES} {error}")
        except Exception as error:
            log.debug("health source %s", self.source.name, exc_info=True)
            self._report_status(self.source.name, "warn", f"cannot start: {_describe(error)}")
        finally:
            self.began_s = None
            try:
                self.source.close()
            except Exception:
                log.debug("failed to close health source %s", self.source.name, exc_info=True)

    def _poll(self) -> None:
        self.began_s = clock.running_s()
        now_s = time.monotonic()
        try:
            signals = list(self.source.poll(now_s))
        except Exception as error:  # keep polling; each distinct error is reported once
            log.debug("health source %s", self.source.name, exc_info=True)
            if (description := _describe(error)) != self._failing:
                self._failing = description
                self._report_status(self.source.name, "warn", f"failed: {description}")
        else:
            # An error may have occurred at any time since the last poll, and a busy driver can block this one.
            unseen_s = time.monotonic() - self._polled_s
            self._polled_s = now_s
            self._put(
                signal if signal.code is None else replace(signal, age_s=signal.age_s + unseen_s)
                for signal in signals
            )
            if self._failing:
                self._failing = ""
                self._report_status(self.source.name, "info", "running again")
        finally:
            self.began_s = None


def _describe(error: Exception) -> str:
    return f"{type(error).__name__}: {error}".splitlines()[0][:200]
