"""`DirectoryService`: tries this node's checkpoint and run directories when the controller asks."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
import os
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from keepstep.agent.rpc import RpcHandlers
from keepstep.checkpoint import layout
from keepstep.core.directories import REMOVE_TRIALS, TRY_DIRECTORIES, DirectoryTrial
from keepstep.ledger import directory_trials as trials
from keepstep.system.event_loop import result_within
from keepstep.wire.messages import JobSpec

CLOSE_TIMEOUT_S = 2.0


@contextlib.contextmanager
def _thread_errors_as_replies() -> Iterator[None]:
    """No thread starts at the user's limit of processes. A handler's RuntimeError would end the agent."""
    try:
        yield
    except RuntimeError as error:
        raise OSError(str(error)) from None


class DirectoryService:
    """Serves the RPCs of `keepstep.controller.directories`. `job` returns the job that the node has joined."""

    def __init__(self, run_dir: Path, job: Callable[[], JobSpec | None], handlers: RpcHandlers) -> None:
        self._run_dir = run_dir
        self._job = job
        self._marked: Path | None = None  # the directory in which this node may have a mark
        self._marking: asyncio.Task[DirectoryTrial | None] | None = None
        handlers.add(TRY_DIRECTORIES, self._try)
        handlers.add(REMOVE_TRIALS, self._remove)

    async def close(self) -> None:
        """Remove the mark of a check that the end of the job has interrupted."""
        if self._marking is not None and self._marked is not None:
            ended, _ = await asyncio.wait([self._marking], timeout=CLOSE_TIMEOUT_S)
            if ended:
                with contextlib.suppress(RuntimeError):
                    await result_within(CLOSE_TIMEOUT_S, trials.remove_trials, self._marked)

    async def _try(self, params: Mapping[str, Any]) -> bytes:
        if not layout.is_trial(params["mark"]):
            raise ValueError(f"{params['mark']!r:.60} is not the name of a mark")
        with _thread_errors_as_replies():
            run_problem, trial = await asyncio.gather(
                trials.why_run_directory_fails(self._run_dir), self._try_checkpoints(params)
            )
        return json.dumps(dataclasses.asdict(trial) | {"run_problem": run_problem}).encode()

    async def _try_checkpoints(self, params: Mapping[str, Any]) -> DirectoryTrial:
        job = self._job()
        if job is None or job.checkpoints is None:
            return DirectoryTrial()
        directory = Path(job.checkpoints.directory)
        attempt = partial(
            trials.try_checkpoint_directory,
            directory,
            params["mark"],
            {**os.environ, **job.env},
            writes_mark=bool(params.get("writes_mark")),
            creates=bool(params.get("creates")),
        )
        trying = asyncio.create_task(result_within(trials.TIMEOUT_S, attempt))
        if params.get("writes_mark"):
            self._marked = directory
            self._marking = trying
        return await trying or DirectoryTrial(checkpoint_problem=trials.timeout_reason(str(directory)))

    async def _remove(self, params: Mapping[str, Any]) -> bytes:
        if self._marked is not None:
            with _thread_errors_as_replies():
                await asyncio.wait_for(
                    asyncio.to_thread(trials.remove_trials, self._marked), trials.TIMEOUT_S
                )
            self._marking = None
        return b""
