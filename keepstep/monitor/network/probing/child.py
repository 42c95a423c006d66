"""The prober's process. It reads plans from standard input, and exits when that closes or its parent dies."""

from __future__ import annotations

import itertools
import json
import os
import random
import select
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, suppress
from dataclasses import replace

from keepstep.errors import UsageError, WireError
from keepstep.monitor.network.encoding import decode_plans, encode_lines
from keepstep.monitor.network.messages import ProbedNetwork, ProbePlan, Report
from keepstep.monitor.network.probing.frames import HEADER, FrameKind, frame
from keepstep.monitor.network.probing.prober import Prober
from keepstep.monitor.network.probing.sockets import direct_sockets, open_sockets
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
    key, share = bytes.fromhex(settings["key"]), 1 / len(settings["networks"])
    with ExitStack() as stack:
        probers = {}
        for address, fields in settings["networks"].items():
            network, sockets = ProbedNetwork(**fields), open_sockets(address, settings["first_port"])
            direct_sockets(sockets, network)
            probers[network] = stack.enter_context(
                closing(Prober(settings["host"], sockets, key, clock, share))
            )
        _probe(source, probers)


def _probe(source: _Input, probers: Mapping[ProbedNetwork, Prober]) -> None:
    """Serve one network in each turn, so that the work per second is the same for any number of them."""
    turned_s = time.monotonic()
    for due in itertools.cycle(probers.values()):
        urgent = {
            descriptor: prober for prober in probers.values() for descriptor in prober.urgent_descriptors()
        }
        pause_s = max(0.0, turned_s + random.uniform(*PAUSE_S) - time.monotonic())
        if (payload := source.next(pause_s, list(urgent))) is not None:
            try:
                plans = {plan.network: plan for plan in decode_plans(payload)}
            except WireError as error:
                _write(FrameKind.REJECTED, str(error).encode(errors="replace"))
            else:
                _write(FrameKind.REPORT, encode_lines(_exchange(probers, plans)))
        turned_s = time.monotonic()
        for prober in dict.fromkeys([*urgent.values(), due]):
            prober.turn()


def _exchange(probers: Mapping[ProbedNetwork, Prober], plans: Mapping[str, ProbePlan]) -> Iterator[Report]:
    """Yield a report for each network. The collector learns from it of a network that has no plan yet."""
    for network, prober in probers.items():
        plan = plans.get(network.name)
        report = Report(endpoint=prober.endpoint, collector=0) if plan is None else prober.exchange(plan)
        yield replace(report, network=network)


def _write(kind: FrameKind, payload: bytes) -> None:
    data = frame(kind, payload)
    while data:
        data = data[os.write(1, data) :]


if __name__ == "__main__":
    sys.exit(main())
