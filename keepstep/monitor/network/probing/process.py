"""Runs the prober in a child process, and restarts it with back-off when it fails or stalls."""

from __future__ import annotations

import asyncio
import json
import os
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path

import keepstep
from keepstep.errors import KeepstepError, UsageError, WireError, in_short
from keepstep.monitor.network.encoding import MAX_MESSAGE_BYTES
from keepstep.monitor.network.messages import ProbedNetwork
from keepstep.monitor.network.probing.frames import HEADER, FrameKind, frame
from keepstep.monitor.network.probing.packets import derive_key
from keepstep.system.subprocesses import HelperProcess

ANSWER_DEADLINE_S = 15.0
EXIT_DEADLINE_S = 2.0
FIRST_BACKOFF_S = 1.0
MAX_BACKOFF_S = 60.0
# A child that has run for this long resets the back-off, and its failure is logged again.
STABLE_S = 60.0

# -S: the prober needs no installed packages. -P: the working directory must not shadow its modules.
_COMMAND = (sys.executable, "-S", "-P", "-m", "keepstep.monitor.network.probing.child")


class ProberError(KeepstepError):
    """The prober gave no report. The cause has been logged, and a later exchange may succeed."""


class ProberProcess:
    """Supervises one host's prober.

    Args:
        host: The host's name in reports.
        networks: The one address or name to bind, or a function that returns the networks by address. That is
            called in a thread whenever the prober starts, and may raise UsageError.
        token: The secret that all probers share.
        first_port: The first of 16 consecutive UDP ports, or 0 for free ones.
        command: Starts a process that calls `child.main`.
    """

    def __init__(
        self,
        host: str,
        networks: str | Callable[[], Mapping[str, ProbedNetwork]],
        token: str,
        *,
        first_port: int = 0,
        log_line: Callable[[str], None],
        command: Sequence[str] | None = None,
    ) -> None:
        self._settings = {"host": host, "first_port": first_port, "key": derive_key(token).hex()}
        self._find_networks = (lambda: {networks: ProbedNetwork()}) if isinstance(networks, str) else networks
        self._host, self._log_line, self._command = host, log_line, command or _COMMAND
        self._child: HelperProcess | None = None
        self._exchange: asyncio.Task[bytes] | None = None
        self._started_s = self._retry_s = 0.0
        self._backoff_s = FIRST_BACKOFF_S
        self._failure = ""
        self._closed = False

    async def exchange(self, plan: bytes) -> bytes:
        """Pass an encoded plan to the prober, starting it if necessary, and return its encoded report.

        Cancelling the call does not disturb the prober.

        Raises:
            WireError: If the plan is invalid.
            ProberError: If the prober failed, waits for its restart, or is still busy with an earlier plan.
        """
        if len(plan) > MAX_MESSAGE_BYTES:
            raise WireError(f"probe plan has {len(plan)} bytes, but the limit is {MAX_MESSAGE_BYTES}")
        if self._closed:
            raise ProberError("the prober is closed")
        # A queued plan would be out of date by the time the prober got it.
        if self._exchange is not None and not self._exchange.done():
            raise ProberError("the prober has not answered the previous plan")
        if time.monotonic() < self._retry_s:
            raise ProberError(self._failure)
        task = self._exchange = asyncio.create_task(self._ask(plan))
        task.add_done_callback(lambda done: done.cancelled() or done.exception())  # the caller may be gone
        await asyncio.wait([task])
        if task.cancelled():
            raise ProberError("the prober is closed")
        return task.result()

    async def close(self) -> None:
        """Stop the prober for good."""
        self._closed = True
        if self._exchange is not None:
            self._exchange.cancel()
            await asyncio.wait([self._exchange])
        await self._stop()

    async def _ask(self, plan: bytes) -> bytes:
        try:
            async with asyncio.timeout(ANSWER_DEADLINE_S):
                kind, payload = await self._round_trip(plan)
        except TimeoutError:
            failure = f"no answer within {ANSWER_DEADLINE_S:g} s"
            self._kill()
        except (asyncio.IncompleteReadError, ConnectionError):
            failure = await self._describe_exit()
        except (OSError, UsageError) as error:
            failure = f"cannot start it: {in_short(error)}"
        else:
            if kind == FrameKind.REPORT:
                return payload
            failure = payload.decode(errors="replace")
            if kind == FrameKind.REJECTED:
                raise WireError(failure)
        await self._stop()
        self._schedule_restart(failure)
        raise ProberError(failure)

    async def _round_trip(self, plan: bytes) -> tuple[int, bytes]:
        data = frame(FrameKind.PLAN, plan)
        if self._child is None:
            self._started_s = time.monotonic()
            found = await asyncio.to_thread(self._find_networks)
            settings = json.dumps({**self._settings, "networks": dict(found)}, default=asdict).encode()
            self._child = await self._start()
            data = frame(FrameKind.SETTINGS, settings) + data  # the key stays out of `ps` and /proc
        assert self._child.stdin is not None and self._child.stdout is not None
        if not self._child.stdin.is_closing():
            self._child.stdin.write(data)
        kind, length = HEADER.unpack(await self._child.stdout.readexactly(HEADER.size))
        if kind not in (FrameKind.REPORT, FrameKind.REJECTED, FrameKind.FAILED) or length > MAX_MESSAGE_BYTES:
            return FrameKind.FAILED, b"its output is not a report"
        return kind, await self._child.stdout.readexactly(length)

    async def _start(self) -> HelperProcess:
        paths = [str(Path(keepstep.__file__).parent.parent), os.environ.get("PYTHONPATH")]
        return await HelperProcess.start(
            *self._command,
            env={**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, paths))},
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.DEVNULL,
            start_new_session=True,  # Ctrl-C is for the parent
        )

    async def _describe_exit(self) -> str:
        assert self._child is not None
        try:
            code = await asyncio.wait_for(self._child.wait(), EXIT_DEADLINE_S)
        except TimeoutError:
            return "it closed its output"
        return f"it was killed by signal {-code}" if code < 0 else f"it exited with code {code}"

    async def _stop(self) -> None:
        if (child := self._child) is None:
            return
        assert child.stdin is not None
        child.stdin.close()
        for _ in range(2):
            try:
                await asyncio.wait_for(child.communicate(), EXIT_DEADLINE_S)
            except TimeoutError:
                self._kill()
            else:
                break
        self._child = None

    def _kill(self) -> None:
        if self._child is not None:
            with suppress(ProcessLookupError):
                self._child.kill()

    def _schedule_restart(self, failure: str) -> None:
        now_s = time.monotonic()
        if now_s - self._started_s >= STABLE_S:
            self._backoff_s, self._failure = FIRST_BACKOFF_S, ""
        if failure != self._failure:
            self._log_line(f"The network prober on {self._host} failed and will be restarted: {failure}.")
        self._failure, self._retry_s = failure, now_s + self._backoff_s
        self._backoff_s = min(2 * self._backoff_s, MAX_BACKOFF_S)
