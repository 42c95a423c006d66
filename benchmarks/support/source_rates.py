"""Copy state from another process over loopback: by reading its memory, from one source, and from several.

Run as a module, this is that other process.
"""

from __future__ import annotations

import contextlib
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

import psutil
import torch

from benchmarks.support.common import ROOT
from benchmarks.transfer import KEY, LIMIT_S, TOKEN, make_state, manifest_of
from keepstep.transparent.tensors.storages import memory
from keepstep.worker.tensors.buffers import view
from keepstep.worker.transfer import StateServer, receive

STATE_BYTES = 512 << 20
SOURCES = 4
UNLIMITED = -1
_SO_MAX_PACING_RATE = 47


class CopyCost(NamedTuple):
    """The duration of a copy, and the CPU time of both processes."""

    wall_s: float
    cpu_s: float


class CopyTarget:
    """The receiving end. `addresses` has those of the sources."""

    def __init__(self, sources_pid: int, addresses: Sequence[str]) -> None:
        self._sources = psutil.Process(sources_pid)
        self._addresses = addresses
        self._tensors = make_state(STATE_BYTES, fill=False)
        self._original = make_state(STATE_BYTES, fill=True)

    def copy(self, *, sources: int = 1) -> CopyCost:
        """Copy the state once. Raises AssertionError if the result is wrong."""
        for tensor in self._tensors:
            tensor.zero_()
        manifest = manifest_of(self._tensors)
        buffers = [view(tensor) for tensor in self._tensors]
        addresses = self._addresses[:sources]
        before_cpu_s = self._cpu_s()
        began_s = time.monotonic()
        with ThreadPoolExecutor(1) as first_source:
            # With several sources, transparent mode checksums the first one's state meanwhile, and then the copy.
            expected = first_source.submit(_fingerprints, self._original) if sources > 1 else None
            receive(addresses, TOKEN, KEY, manifest, buffers, LIMIT_S, threading.Event())
            is_equal = expected is None or _fingerprints(self._tensors) == expected.result(LIMIT_S)
        cost = CopyCost(wall_s=time.monotonic() - began_s, cpu_s=self._cpu_s() - before_cpu_s)
        if not is_equal or not all(map(torch.equal, self._tensors, self._original)):
            raise AssertionError("the copy differs from the state")
        return cost

    def _cpu_s(self) -> float:
        times = self._sources.cpu_times()
        return time.process_time() + float(times.user + times.system)


def _fingerprints(tensors: Sequence[torch.Tensor]) -> list[str]:
    return memory.fingerprints([tensor.view(torch.uint8) for tensor in tensors])


@contextlib.contextmanager
def copy_target(flow_bytes_per_s: int = UNLIMITED) -> Iterator[CopyTarget]:
    """Start sources whose connections each send at most `flow_bytes_per_s`, and stop them afterwards."""
    torch.set_num_threads(1)  # as in a worker
    command = [sys.executable, "-m", __name__, str(flow_bytes_per_s)]
    with subprocess.Popen(
        command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        try:
            assert process.stdout is not None
            yield CopyTarget(process.pid, process.stdout.readline().split())
        finally:
            process.kill()


def serve(flow_bytes_per_s: int) -> None:
    """Print the addresses of the sources, and serve until stdin closes."""

    def limit_rate(event: str, arguments: tuple[Any, ...]) -> None:
        # A connection inherits the limit from its listening socket.
        if event == "socket.bind":
            arguments[0].setsockopt(socket.SOL_SOCKET, _SO_MAX_PACING_RATE, flow_bytes_per_s)

    sys.addaudithook(limit_rate)
    torch.set_num_threads(1)
    tensors = make_state(STATE_BYTES, fill=True)
    servers = [StateServer("127.0.0.1", TOKEN) for _ in range(SOURCES)]
    for server in servers:
        server.offer(KEY, manifest_of(tensors), [view(tensor) for tensor in tensors])
    print(*(server.address for server in servers), flush=True)
    sys.stdin.read()


if __name__ == "__main__":
    serve(int(sys.argv[1]))
