"""Runs the analysis in a child process, so that its parent neither parses reports nor imports NumPy.

The two exchange frames over a socket pair. A request or a response is a JSON header followed by the payloads
that the header lists. `keepstep.monitor.network.analysis` is the other end.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import socket
import sys
import tempfile
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass
from typing import IO

from keepstep.core.network.summary import DOCUMENTS, Summary
from keepstep.errors import KeepstepError, WireError
from keepstep.monitor.network.documents import decode_summary, to_json
from keepstep.system.subprocesses import HelperProcess
from keepstep.wire.transport.framing import read_frame, write_frame

RESPONSE_TIMEOUT_S = 120.0
EXIT_TIMEOUT_S = 3.0
_MAX_ERROR_BYTES = 500
_ONE_THREAD = {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1", "MKL_NUM_THREADS": "1"}


class AnalysisError(KeepstepError):
    """The analysis process has exited or does not respond."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WindowAnalysis:
    """The results of one window, and the encoded plans for the next, which lasts `window_s`."""

    summary: Summary
    documents: Mapping[str, bytes]
    warnings: Sequence[str]
    plans: Mapping[str, bytes]
    window_s: float


class AnalysisProcess:
    """The connection to a running analysis process."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, stderr: IO[bytes]) -> None:
        self._reader, self._writer, self._stderr = reader, writer, stderr

    async def analyse(
        self, hosts: Sequence[str], reports: Mapping[str, bytes], failures: Mapping[str, str]
    ) -> WindowAnalysis:
        """Send the answers to the previous plans, and request plans for `hosts`. Raises AnalysisError."""
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                request = to_json({"hosts": hosts, "reports": list(reports), "failures": failures})
                for payload in (request, *reports.values()):
                    await write_frame(self._writer, payload)
                header = json.loads(await self._read())
                return WindowAnalysis(
                    summary=decode_summary(await self._read()),
                    documents={name: await self._read() for name in DOCUMENTS},
                    plans={host: await self._read() for host in header["plans"]},
                    warnings=header["warnings"],
                    window_s=header["window_s"],
                )
        except TimeoutError:
            raise AnalysisError(f"no response within {RESPONSE_TIMEOUT_S:g}s") from None
        except (OSError, WireError):
            raise AnalysisError(self._last_error() or "its process exited") from None

    async def _read(self) -> bytes:
        if (payload := await read_frame(self._reader)) is None:
            raise ConnectionResetError
        return payload

    def _last_error(self) -> str:
        descriptor = self._stderr.fileno()
        start = max(0, os.fstat(descriptor).st_size - _MAX_ERROR_BYTES)
        tail = os.pread(descriptor, _MAX_ERROR_BYTES, start).decode(errors="replace")
        return tail.strip().rpartition("\n")[2]


@contextlib.asynccontextmanager
async def start_analysis(options: Mapping[str, object]) -> AsyncIterator[AnalysisProcess]:
    """Run an analysis process with the arguments of `analysis.serve`. Raises OSError."""
    ours, theirs = socket.socketpair()
    with ours, theirs, tempfile.TemporaryFile() as stderr:
        process = await HelperProcess.start(
            *(sys.executable, "-P", "-m", "keepstep.monitor.network.analysis", json.dumps(options)),
            stdin=theirs.fileno(),
            stdout=stderr,
            stderr=stderr,
            env={**os.environ, **_ONE_THREAD, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
            start_new_session=True,
        )
        try:
            theirs.close()
            reader, writer = await asyncio.open_unix_connection(sock=ours.dup())
            try:
                yield AnalysisProcess(reader, writer, stderr)
            finally:
                writer.transport.abort()
        finally:
            ours.close()
            await _reap(process)


async def _reap(process: HelperProcess) -> None:
    """Give the process time to save its documents, which it does when the socket closes."""
    try:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(process.wait(), EXIT_TIMEOUT_S)
    finally:
        if process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(process.wait(), EXIT_TIMEOUT_S)
