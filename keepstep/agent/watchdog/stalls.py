"""Answers the controller's requests during a stall: who is blocked where, and whose timeout has passed."""

from __future__ import annotations

import asyncio
import itertools
import json
import time
from collections.abc import Callable, Collection, Mapping
from typing import Any

from keepstep import clock
from keepstep.agent.diagnostics import stacks
from keepstep.agent.peers.client import probe
from keepstep.agent.rpc import RpcHandlers
from keepstep.agent.watchdog.sampler import children_cpu_s
from keepstep.agent.workers import procfs
from keepstep.agent.workers.counters import phase_name
from keepstep.agent.workers.membership import AnnouncedMembership
from keepstep.agent.workers.pool import NodeWorkers, WorkerProcess
from keepstep.core.detection.interpreters import BlockedInterpreters, InterpreterSample
from keepstep.wire.memory.shared_memory import Phase, WaitsFor

STACKS_WAIT_S = 3.0
PROBE_WAIT_S = 2.0
# The fields of `RanksStalled`.
_WAIT_FIELDS = {
    WaitsFor.PEERS: "on_host_s",
    WaitsFor.COLLECTIVE: "in_collective_s",
    WaitsFor.KERNEL: "in_kernel_s",
}
MAX_EXCEPTION_CHARACTERS = 8000
# Keepstep's functions that wait for other ranks without a limit, and those that have one of the script's.
_WAITS = frozenset({"wait", "wait_idle", "reduce", "_await_members"})
_LIMITED_WAITS = frozenset({"_wait_at_most", "monitored_barrier"})
# PyTorch's functions below which a thread waits in C++. DDP does so at the end of the backward pass.
_NATIVE_WAITS = ("torch/distributed/distributed_c10d.py", "torch/nn/parallel/distributed.py")
_SCRIPT_RUNNER = "keepstep/worker/process/script_runner.py"
_BACKWARD = "_engine_run_backward"
_COMMIT_POINT = frozenset({"before_update", "after_update"})
_COMMIT_WAITS = frozenset({"wait_idle", "barrier"})


class StallRequests:
    """Registers the RPC handlers. `redact` removes secrets from a text."""

    def __init__(
        self,
        workers: NodeWorkers,
        announcements: AnnouncedMembership,
        redact: Callable[[str], str],
        rpc_handlers: RpcHandlers,
    ) -> None:
        self._workers = workers
        self._announcements = announcements
        self._redact = redact
        self._interpreters = BlockedInterpreters()
        rpc_handlers.add("positions", self._positions)
        rpc_handlers.add("stacks", self._stacks)
        rpc_handlers.add("reach-peers", _reach_peers)

    def _ranks(self) -> dict[int, WorkerProcess]:
        ranks = ((self._announcements.rank_of(worker.number), worker) for worker in self._workers.living())
        return {rank: worker for rank, worker in ranks if rank is not None}

    async def _positions(self, _: Mapping[str, Any]) -> bytes:
        """Handle "positions", which is cheap.

        The reply has the distinct `steps` at which ranks left the loop (null if still in it), a `marker` that changes
        with any progress, and the workers whose timeout is `overdue`, with its length and effect. All ranks not at the
        commit barrier have been running the script for `script_s` at least, and all ranks have been stalled for
        `stalled_s`. For `waits`, see `_describe_waits`.
        """
        ranks, now_ns = self._ranks(), time.monotonic_ns()
        running = [
            worker.segment for worker in ranks.values() if phase_name(worker.segment) != Phase.GATE.name
        ]
        reply = {
            "steps": list({worker.segment.loop_exit_step for worker in ranks.values()}),
            "marker": hash(tuple(worker.progress_marker for worker in ranks.values())),
            "overdue": [
                {"worker": worker.number, "timeout_s": timeout_s, "effect": worker.segment.timeout_effect}
                for worker in ranks.values()
                if (timeout_s := worker.segment.overdue_s)
            ],
            "stalled_s": min((worker.segment.stalled_s for worker in ranks.values()), default=None),
            "script_s": min(((now_ns - segment.phase_since_ns) / 1e9 for segment in running), default=None),
            "waits": self._describe_waits(ranks.values()),
            "uses_gpu": any(worker.segment.uses_gpu for worker in ranks.values()),
        }
        return json.dumps(reply).encode()

    def _describe_waits(self, workers: Collection[WorkerProcess]) -> list[dict[str, Any]]:
        """Return each stalled `worker`, with its `field` of `RanksStalled` and the `seconds`."""
        silent = [worker for worker in workers if worker.is_heartbeat_late()]
        waits: list[dict[str, Any]] = [
            {"worker": number, "field": "holding_gil_s", "seconds": blocked_s}
            for number, blocked_s in self._interpreters.step(_sample_interpreters(silent)).items()
        ]
        for worker in workers:
            wait = worker.segment.wait
            if worker not in silent and wait.waits_for in _WAIT_FIELDS:
                field = _WAIT_FIELDS[wait.waits_for]
                waits.append({"worker": worker.number, "field": field, "seconds": wait.stalled_s})
        return waits

    async def _stacks(self, _: Mapping[str, Any]) -> bytes:
        """Handle "stacks": return the fields of a `RankStack` for each rank."""
        ranks = self._ranks()
        dumps = await asyncio.gather(*map(_dump, ranks.values()))
        described = [describe(rank, self._redact(dump)) for rank, dump in zip(ranks, dumps, strict=True)]
        return json.dumps({"ranks": described}).encode()


def _sample_interpreters(workers: Collection[WorkerProcess]) -> dict[int, InterpreterSample]:
    children_s = children_cpu_s({worker.pid for worker in workers}) if workers else {}
    return {
        worker.number: InterpreterSample(
            time_s=clock.running_s(),
            heartbeat_ns=worker.segment.heartbeat_ns,
            state=stat.state,
            page_faults=stat.page_faults,
            io_bytes=procfs.io_bytes(worker.pid) or 0,
            children_cpu_s=children_s[worker.pid],
        )
        for worker in workers
        if (stat := procfs.stat(worker.pid)) is not None
    }


async def _reach_peers(params: Mapping[str, Any]) -> bytes:
    """Handle "reach-peers" {addresses}: return whether this node can connect to all these agents."""
    results = await asyncio.gather(*(probe(address, PROBE_WAIT_S) for address in params["addresses"]))
    return json.dumps({"reached": all(result == "reached" for result in results)}).encode()


async def _dump(worker: WorkerProcess) -> str:
    """Request a worker's stacks. It is not signalled, because it may be healthy."""
    before, deadline_s, dump = stacks.size(worker.stacks), clock.running_s() + STACKS_WAIT_S, ""
    if stacks.ask(worker):
        while not stacks.threads(dump) and clock.running_s() < deadline_s:  # the exception is written first
            dump = (await stacks.wait_for_dump(worker.stacks, before, deadline_s)).decode(errors="replace")
    return dump


def describe(rank: int, dump: str) -> dict[str, Any]:
    """Return the fields of a `RankStack`, from a worker's stack dump."""
    *others, main = stacks.threads(dump) or [[]]
    inner = []  # the frames below the script's innermost one
    for frame in main:
        if stacks.is_user_code(frame[0]):
            break
        inner.append(frame)
    own = {name for file, _, name in inner if stacks.is_own_code(file)}
    waits_in_torch = any(file.endswith(_NATIVE_WAITS) or name == _BACKWARD for file, _, name in inner[:1])
    # A commit point calls the script's code too, as when a restore reads a dataset up to its position.
    is_at_commit_point = any(stacks.is_own_code(file) and name in _COMMIT_POINT for file, _, name in main)
    is_committing = is_at_commit_point and not own & _COMMIT_WAITS
    script = itertools.takewhile(lambda frame: not frame[0].endswith(_SCRIPT_RUNNER), main)
    shown = [frame for frame in reversed(list(script)) if not stacks.is_own_code(frame[0])]
    text = "".join(f'  File "{file}", line {line}, in {name}\n' for file, line, name in shown)
    exception = stacks.pending_exception(dump)[-MAX_EXCEPTION_CHARACTERS:]
    return {
        "rank": rank,
        "text": (text or "  (it did not answer)\n") + (exception and f"while it handles\n{exception}"),
        "is_blocked": (waits_in_torch or bool(own & _WAITS)) and not (own & _LIMITED_WAITS or is_committing),
        "is_in_commit_point": is_committing,
        "has_script_threads": any(stacks.is_user_code(file) for frames in others for file, _, _ in frames),
    }
