"""Copies diagnostics and log tails from the nodes into the controller's run directory when the job ends.

The nodes may be gone by the time an operator investigates. Collection is limited in time and size; the
commands that read the run directory report what is missing. The files are stored without being parsed.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from keepstep.ledger.rundir import RunDirectory
from keepstep.system import private_files
from keepstep.wire.messages import Answer

AskAll = Callable[[Sequence[str], str, Mapping[str, Any], float | None], Awaitable[Sequence[Answer]]]

TIMEOUT_S = 3.0  # maximum delay added to the end of a job
MAX_BYTES = 256 << 20
MAX_CONCURRENT_NODES = 16

log = logging.getLogger("keepstep.controller")


@dataclass(frozen=True, slots=True)
class _Request:
    """One request to a node, and the path at which to store the answer."""

    what: str
    about: Mapping[str, Any]
    path: Path


class LogCollector:
    """Fetches files into the controller's `run_dir`. `snapshot()` returns the state machine's snapshot."""

    def __init__(self, run_dir: Path, ask_all: AskAll, snapshot: Callable[[], Mapping[str, Any]]) -> None:
        self._snapshot = snapshot
        self._run = RunDirectory(run_dir)
        self._ask_all = ask_all
        self._bytes_left = MAX_BYTES
        self._concurrency = asyncio.Semaphore(MAX_CONCURRENT_NODES)

    async def collect(
        self,
        nodes: Sequence[str],
        incidents: Sequence[Mapping[str, Any]],
        places: Mapping[int, tuple[str, int]],
        abort: asyncio.Event,
    ) -> None:
        """Collect from `nodes` for at most `TIMEOUT_S`, or until `abort` is set. `places` maps worker to node
        and slot.

        The latest incident comes first, because it most likely ended the job. A job that never had a
        generation is skipped: it failed at startup, where the user saw the error.
        """
        if abort.is_set() or self._snapshot()["generation"] is None:
            return
        everything = asyncio.create_task(self._collect_remote(nodes, incidents, dict(places)))
        aborted = asyncio.create_task(abort.wait())
        waits: set[asyncio.Future[Any]] = {everything, aborted}
        await asyncio.wait(waits, timeout=TIMEOUT_S, return_when=asyncio.FIRST_COMPLETED)
        aborted.cancel()
        everything.cancel()
        await asyncio.gather(everything, return_exceptions=True)  # else asyncio logs the cancellation

    async def _collect_remote(
        self,
        nodes: Sequence[str],
        incidents: Sequence[Mapping[str, Any]],
        places: Mapping[int, tuple[str, int]],
    ) -> None:
        incidents_by_node = _incidents_by_node(incidents)
        local = await asyncio.to_thread(self._local_nodes, places)
        remote = ({node for node, _ in places.values()} | set(incidents_by_node)) - local
        await asyncio.gather(
            *(
                self._collect_from(node, self._requests(node, incidents_by_node.get(node, ())))
                for node in nodes
                if node in remote
            )
        )

    def _local_nodes(self, places: Mapping[int, tuple[str, int]]) -> set[str]:
        """Return the nodes that share this run directory and so have nothing to copy."""
        try:
            names = set(os.listdir(self._run.path / "logs"))
        except OSError:
            return set()
        return {node for worker, (node, _) in places.items() if f"worker-{worker}.stdout" in names}

    def _requests(self, node: str, incidents: Sequence[int]) -> Iterator[_Request]:
        archives = [
            _Request("evidence-files", {"incident": number}, self._run.diagnostics_path(number, node))
            for number in incidents
        ]
        yield from archives[:1]
        yield _Request("last-lines", {}, self._run.log_tail_path(node))
        yield from archives[1:]

    async def _collect_from(self, node: str, requests: Iterator[_Request]) -> None:
        async with self._concurrency:
            for request in requests:
                (answer,) = await self._ask_all((node,), request.what, request.about, TIMEOUT_S)
                if not answer.ok or len(answer.data) > self._bytes_left:
                    log.info(
                        "did not collect %s from %s: %s",
                        request.what,
                        node,
                        answer.detail or "size limit reached",
                    )
                elif answer.data:
                    self._bytes_left -= len(answer.data)
                    await asyncio.to_thread(_store, request.path, answer.data)


def _incidents_by_node(incidents: Sequence[Mapping[str, Any]]) -> dict[str, list[int]]:
    """Map each node to the incidents for which it has diagnostics, newest first."""
    found: dict[str, list[int]] = {}
    for incident in reversed(incidents):
        for item in (incident.get("gathered") or {}).get("nodes") or ():
            if "error" not in item:
                found.setdefault(str(item["node"]), []).append(int(incident["number"]))
    return found


def _store(path: Path, data: bytes) -> None:
    try:
        private_files.make_directory(path.parent)
        private_files.replace(path, data)
    except OSError as error:
        log.info("cannot write %s: %s", path, error.strerror)
