"""Before the agents leave, what people may need of their nodes is brought into the controller's run directory.

Of each incident the evidence as a node packs it, and the last lines of its logs: nodes may be gone when somebody is
paged. It is bounded in time and bytes; what stayed behind the commands that read here name. It reads nothing of it.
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

MOST_S = 3.0  # by which the end of a job may be later
MOST_BYTES = 256 << 20
NODES_AT_ONCE = 16

log = logging.getLogger("keepstep.controller")


@dataclass(frozen=True, slots=True)
class _Piece:
    """One question to a node, and where the answer is kept."""

    what: str
    about: Mapping[str, Any]
    path: Path


class Bringing:
    """`run_dir`: the controller's. `ask_all` puts a question to agents. `picture`: the job as its machine sees it."""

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
        """From `nodes`, within MOST_S, and no longer than until `hurry`. `places`: worker -> node, slot.

        The newest incident comes first: most likely the job has ended in it. A job that never had a generation
        has failed at its start, before the eyes of whoever started it.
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
        """Nodes that share this run directory: all that they know lies here."""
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
                    log.info("%s of %s is not kept here: %s", piece.what, node, answer.detail or "no room")
                elif answer.data:
                    self._room -= len(answer.data)
                    await asyncio.to_thread(_keep, piece.path, answer.data)


def _told_by(incidents: Sequence[Mapping[str, Any]]) -> dict[str, list[int]]:
    """Node -> the incidents of which it has kept something, the newest first."""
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
        log.info("%s cannot be written: %s", path, error.strerror)
