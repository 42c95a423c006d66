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

from keepstep.ledger.rundir import RunDirectory, write_private
from keepstep.wire.messages import Answer

AskAll = Callable[[Sequence[str], str, Mapping[str, Any], float | None], Awaitable[Sequence[Answer]]]

MOST_S = 3.0  # maximum delay added to the end of a job
MOST_BYTES = 256 << 20
NODES_AT_ONCE = 16

log = logging.getLogger("keepstep.controller")


@dataclass(frozen=True, slots=True)
class _Piece:
    """One request to a node, and the path at which to store the answer."""

    what: str
    about: Mapping[str, Any]
    path: Path


class Bringing:
    """Fetches files into the controller's `run_dir`. `snapshot()` returns the state machine's snapshot."""

    def __init__(self, run_dir: Path, ask_all: AskAll, picture: Callable[[], Mapping[str, Any]]) -> None:
        self._picture = picture
        self._run = RunDirectory(run_dir)
        self._ask_all = ask_all
        self._room = MOST_BYTES
        self._places = asyncio.Semaphore(NODES_AT_ONCE)

    async def bring(
        self,
        nodes: Sequence[str],
        incidents: Sequence[Mapping[str, Any]],
        places: Mapping[int, tuple[str, int]],
        hurry: asyncio.Event,
    ) -> None:
        """Collect from `nodes` for at most `MOST_S`, or until `hurry` is set. `places` maps worker to node
        and slot.

        The latest incident comes first, because it most likely ended the job. A job that never had a
        generation is skipped: it failed at startup, where the user saw the error.
        """
        if hurry.is_set() or self._picture()["generation"] is None:
            return
        told = _told_by(incidents)
        away = ({node for node, _ in places.values()} | set(told)) - self._write_here(places)
        asked = [node for node in nodes if node in away]
        if not asked:
            return
        everything = asyncio.gather(
            *(self._from(node, self._pieces(node, told.get(node, ()))) for node in asked)
        )
        halt = asyncio.create_task(hurry.wait())
        waits: set[asyncio.Future[Any]] = {everything, halt}
        await asyncio.wait(waits, timeout=MOST_S, return_when=asyncio.FIRST_COMPLETED)
        halt.cancel()
        everything.cancel()

    def _write_here(self, places: Mapping[int, tuple[str, int]]) -> set[str]:
        """Return the nodes that share this run directory and so have nothing to copy."""
        try:
            names = set(os.listdir(self._run.path / "logs"))
        except OSError:
            return set()
        return {node for worker, (node, _) in places.items() if f"worker-{worker}.stdout" in names}

    def _pieces(self, node: str, incidents: Sequence[int]) -> Iterator[_Piece]:
        evidence = [
            _Piece("evidence-files", {"incident": number}, self._run.evidence_of(number, node))
            for number in incidents
        ]
        yield from evidence[:1]
        yield _Piece("last-lines", {}, self._run.last_lines_of(node))
        yield from evidence[1:]

    async def _from(self, node: str, pieces: Iterator[_Piece]) -> None:
        async with self._places:
            for piece in pieces:
                (answer,) = await self._ask_all((node,), piece.what, piece.about, MOST_S)
                if not answer.ok or len(answer.data) > self._room:
                    log.info(
                        "did not collect %s from %s: %s",
                        piece.what,
                        node,
                        answer.detail or "size limit reached",
                    )
                elif answer.data:
                    self._room -= len(answer.data)
                    await asyncio.to_thread(_keep, piece.path, answer.data)


def _told_by(incidents: Sequence[Mapping[str, Any]]) -> dict[str, list[int]]:
    """Map each node to the incidents for which it has diagnostics, newest first."""
    found: dict[str, list[int]] = {}
    for incident in reversed(incidents):
        for one in (incident.get("gathered") or {}).get("nodes") or ():
            if "error" not in one:
                found.setdefault(str(one["node"]), []).append(int(incident["number"]))
    return found


def _keep(path: Path, data: bytes) -> None:
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        write_private(path, data)
    except OSError as error:
        log.info("cannot write %s: %s", path, error.strerror)
