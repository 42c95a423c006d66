"""The prober's process. It reads plans from standard input, and exits when that closes or its parent dies."""

from __future__ import annotations

import json
import os
import random
import select
import sys
import time
from contextlib import closing, suppress

from keepstep.errors import UsageError, WireError
from keepstep.monitor.network.encoding import decode_plan, encode_report
from keepstep.monitor.network.probing.frames import HEADER, FrameKind, frame
from keepstep.monitor.network.probing.prober import Prober
from keepstep.monitor.network.probing.sockets import open_sockets
from keepstep.monitor.network.probing.timestamps import Clock

# The pause between turns is random, so that probes cannot stay in phase with periodic traffic.
PAUSE_S = (0.025, 0.045)


class _Input:
    """Splits standard input into payloads, without blocking on a partial frame."""

    def __init__(self) -> None:
        self._buffer = b""
        self._parent = os.getppid()

    def next(self, timeout_s: float, others: list[int]) -> bytes | None:
        """Return a payload, or None after the timeout or when one of `others` is readable. Raises EOFError."""
        if (payload := self._pop()) is not None:
            return payload
        # A process that the parent forked may keep the pipe open.
        if os.getppid() != self._parent:
            raise EOFError
        if 0 in select.select([0, *others], [], [], timeout_s)[0]:
            if not (data := os.read(0, 1 << 16)):
                raise EOFError
            self._buffer += data
        return self._pop()

    def _pop(self) -> bytes | None:
        if len(self._buffer) < HEADER.size:
            return None
        end = HEADER.size + HEADER.unpack_from(self._buffer)[1]
        if len(self._buffer) < end:
            return None
        payload, self._buffer = self._buffer[HEADER.size : end], self._buffer[end:]
        return payload


def main(clock: Clock | None = None) -> int:
    """Run the prober and return its exit code. `clock` maps every timestamp, in nanoseconds since the epoch."""
    try:
        _serve(clock)
    except (EOFError, BrokenPipeError):
        return 0
    except Exception as error:
        reason = str(error) if isinstance(error, UsageError) else f"{type(error).__name__}: {error}"
        with suppress(OSError):
            _write(FrameKind.FAILED, reason.encode(errors="replace"))
    return 1


def _serve(clock: Clock | None) -> None:
    source = _Input()
    while (payload := source.next(1.0, [])) is None:
        pass
    settings = json.loads(payload)
    sockets = open_sockets(settings["address"], settings["first_port"])
    with closing(Prober(settings["host"], sockets, bytes.fromhex(settings["key"]), clock)) as prober:
        turned_s = time.monotonic()
        while True:
            pause_s = max(0.0, turned_s + random.uniform(*PAUSE_S) - time.monotonic())
            if (payload := source.next(pause_s, prober.urgent_descriptors())) is not None:
                try:
                    plan = decode_plan(payload)
                except WireError as error:
                    _write(FrameKind.REJECTED, str(error).encode(errors="replace"))
                else:
                    _write(FrameKind.REPORT, encode_report(prober.exchange(plan)))
            turned_s = time.monotonic()
            prober.turn()


def _write(kind: FrameKind, payload: bytes) -> None:
    data = frame(kind, payload)
    while data:
        data = data[os.write(1, data) :]


if __name__ == "__main__":
    sys.exit(main())
