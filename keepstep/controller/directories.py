"""`DirectoryMonitor`: has each node that joins try the checkpoint and run directories, and reports the problems.

The reference is the node that commits the checkpoints. It writes a mark with a new name, the others then look for
that, and it removes the mark. Only nodes with a problem are asked again. No decision depends on the results.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from keepstep.core.directories import (
    CONTROLLER,
    REMOVE_TRIALS,
    RUN_DIRECTORY,
    TRY_DIRECTORIES,
    DirectoryFindings,
    DirectoryProblem,
    DirectoryTrial,
    problem_line,
    problems_in,
)
from keepstep.core.launch import MODEL_AWARE, TRANSPARENT
from keepstep.ledger import directory_trials as trials
from keepstep.wire.messages import Answer

GATHER_S = 0.2  # nodes that join together share a round
FIRST_RETRY_S = 1.0
MAX_RETRY_S = 30.0
ANSWER_TIMEOUT_S = trials.TIMEOUT_S + 5.0


class DirectoryMonitor:
    """Runs in the controller's event loop. `nodes` returns the connected nodes, and `snapshot` the job's state."""

    def __init__(
        self,
        *,
        run_dir: Path,
        ask_all: Callable[[Sequence[str], str, Mapping[str, Any], float], Awaitable[list[Answer]]],
        nodes: Callable[[], Sequence[str]],
        snapshot: Callable[[], Mapping[str, Any]],
        log_line: Callable[[str, str], None],
    ) -> None:
        self._run_dir = run_dir
        self._ask_all = ask_all
        self._nodes = nodes
        self._snapshot = snapshot
        self._log_line = log_line
        self._findings = DirectoryFindings()
        self._due = {CONTROLLER}
        self._joined = asyncio.Event()
        self._reference = ""
        self._mode: str | None = None
        self._logged: set[tuple[str, str]] = set()  # directories and reasons

    def rows(self) -> list[dict[str, Any]]:
        """Return the current problems, for the status."""
        return self._findings.rows(self._nodes(), has_snapshots=self._mode == TRANSPARENT)

    def on_joined(self, node: str) -> None:
        """Check a node soon. One that rejoins may be another machine."""
        self._due.add(node)
        self._joined.set()

    async def run(self) -> None:
        """Check until cancelled."""
        retry_s = FIRST_RETRY_S
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(retry_s if self._due else None):
                    await self._joined.wait()
            await asyncio.sleep(GATHER_S)
            retry_s = FIRST_RETRY_S if self._joined.is_set() else min(2 * retry_s, MAX_RETRY_S)
            self._joined.clear()
            await self.check()

    async def check(self) -> None:
        """Run one round with the nodes that are due."""
        snapshot = self._snapshot()
        self._mode = snapshot["protection_mode"]
        self._due &= {CONTROLLER, *self._nodes()}
        await asyncio.gather(self._check_controller(), self._check_nodes(snapshot))
        self._log_changes()

    async def _check_controller(self) -> None:
        if CONTROLLER in self._due:
            try:
                reason = await trials.why_run_directory_fails(self._run_dir)
            except RuntimeError:  # no thread can start now
                return
            self._due.remove(CONTROLLER)
            self._record(CONTROLLER, {DirectoryProblem(RUN_DIRECTORY, reason)} if reason else set())

    async def _check_nodes(self, snapshot: Mapping[str, Any]) -> None:
        path = snapshot["checkpoints"]["directory"] if snapshot["checkpoints"] else ""
        reference = snapshot["checkpoint_node"]
        if path and not reference:
            return  # only spare nodes have joined
        if reference != self._reference:
            self._reference = reference
            self._due.update(self._nodes())
        if not (nodes := self._due - {CONTROLLER}):
            return
        self._due -= nodes
        params = {"mark": trials.new_trial_name()}
        found: dict[str, DirectoryTrial] = {}
        if reference:
            # Later, a missing directory means a missing mount, and a new one would be on the node's own disk.
            creates = snapshot["generation"] is None and not snapshot["published"]
            found = await self._ask([reference], {**params, "writes_mark": True, "creates": creates})
        expected = found.get(reference, DirectoryTrial())
        found |= await self._ask(sorted(nodes - {reference}), params)
        for node, trial in found.items():
            self._record(node, problems_in(trial, reference=reference, expected=expected, path=path))
        # Without a mark, nothing is known about sharing.
        self._due |= nodes if reference and not expected.sees_mark else nodes - found.keys()
        if reference:
            await self._ask_all([reference], REMOVE_TRIALS, {}, ANSWER_TIMEOUT_S)

    async def _ask(self, nodes: Sequence[str], params: Mapping[str, Any]) -> dict[str, DirectoryTrial]:
        """Return the valid answers. An agent's silence says nothing about its storage."""
        answers = await self._ask_all(nodes, TRY_DIRECTORIES, params, ANSWER_TIMEOUT_S)
        found = {}
        for node, answer in zip(nodes, answers, strict=True):
            with contextlib.suppress(ValueError, TypeError):
                found[node] = DirectoryTrial(**json.loads(answer.data))
        return found

    def _record(self, node: str, problems: set[DirectoryProblem]) -> None:
        if self._mode == MODEL_AWARE:
            problems = {problem for problem in problems if not problem.needs_snapshots}
        self._findings.add(node, problems)
        if problems:
            self._due.add(node)

    def _log_changes(self) -> None:
        rows = {(row["directory"], row["reason"]): row for row in self.rows()}
        for key in sorted(rows.keys() - self._logged):
            self._log_line(problem_line(**rows[key]), "warning")
        for directory in sorted({name for name, _ in self._logged} - {name for name, _ in rows}):
            self._log_line(f"no node reports a problem with the {directory} directory any more", "info")
        self._logged = set(rows)
