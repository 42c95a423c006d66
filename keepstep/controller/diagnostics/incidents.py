"""Collects each incident's diagnostics from the nodes, compares the ranks and records the result in the
ledger.

Collection starts when training resumes, or after a short timeout, so recovery never waits for it. Nodes keep
their own dumps and return only summaries. If a worker's death explains the incident, only the first
`FIRST_ROUND_NODES` nodes return a summary.
"""

from __future__ import annotations

import asyncio
import functools
import json
import logging
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from keepstep import clock
from keepstep.core.detection.blame import assign_blame
from keepstep.core.detection.desync import CallView, DesyncFinding, GroupView, RankView
from keepstep.wire.messages import Answer

log = logging.getLogger("keepstep.controller")

AskAll = Callable[[Sequence[str], str, Mapping[str, Any], float | None], Awaitable[Sequence[Answer]]]

RECOVERY_WAIT_S = 1.0
RECONNECT_WAIT_S = 5.0
ANSWER_TIMEOUT_S = 8.0
MAX_CONCURRENT = 4
FIRST_ROUND_NODES = 64  # nodes, starting with those that had a failure
LONG_WAIT_S = 0.3  # a worker that waited this long before it died may have died because of the wait
MAX_RANKS_RECORDED = 64
MAX_NOTABLE = 20


@dataclass(frozen=True, slots=True, kw_only=True)
class _Incident:
    """An incident awaiting collection, with the generation that it ended and the nodes that had failures."""

    incident: int
    generation: int
    cause: str
    reason: str
    nodes: frozenset[str]
    victims: list[Mapping[str, Any]]  # grows when more ranks fail during recovery


class IncidentCollector:
    """Runs one collection per incident. `note` writes a ledger note; `log_line` logs a line for the user."""

    def __init__(
        self,
        *,
        ask_all: AskAll,
        nodes: Callable[[], Sequence[str]],
        note: Callable[[dict[str, Any]], None],
        log_line: Callable[[str, str], None],
    ) -> None:
        self._ask_all = ask_all
        self._nodes = nodes
        self._note = note
        self._log_line = log_line
        self._generation: int | None = None
        self._newest = 0  # latest incident for which collection started
        self._victims: list[Mapping[str, Any]] = []  # of that incident
        self._inherited: _Incident | None = None  # incident that a previous controller did not get to
        self._known_nodes: set[str] = set()  # nodes known to the previous controller
        self._closed: dict[int, asyncio.Event] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._concurrency = asyncio.Semaphore(MAX_CONCURRENT)
        self._ending = asyncio.Event()

    def on_written(self, kind: str, body: Mapping[str, Any]) -> None:
        """Handle a new ledger entry. A planned migration is only investigated if a worker dies during it."""
        if (new := self._new_incident(kind, body)) is not None:
            self._begin(new)
        elif kind == "incident_closed" and (closed := self._closed.get(int(body["number"]))) is not None:
            closed.set()

    def resume(self, kind: str, body: Mapping[str, Any]) -> None:
        """Replay a previous controller's entry. Incidents that it closed or investigated are skipped."""
        if (new := self._new_incident(kind, body)) is not None:
            self._inherited = new
        elif kind == "incident_closed" or (kind == "note" and body.get("about") == "evidence"):
            self._inherited = None
        elif kind == "note" and body.get("about") == "node":
            self._known_nodes.add(str(body["node"]))
        elif kind == "note" and body.get("about") == "left":
            self._known_nodes.discard(str(body["node"]))

    def collect_inherited(self) -> None:
        """Start collection for the incident that a previous controller left open. The agents still have the
        data.
        """
        if self._inherited is not None:
            self._begin(self._inherited, self._known_nodes)

    def _new_incident(self, kind: str, body: Mapping[str, Any]) -> _Incident | None:
        number = body.get("number")
        if kind == "generation":
            self._generation = number
        if kind not in ("incident", "incident_phase") or self._generation is None:
            return None
        if number == self._newest:
            self._victims[:] = body.get("victims") or ()
        planned = body.get("cause") in ("migration", "resize", "rehearsal") and not body.get("victims")
        if planned or not isinstance(number, int) or number <= self._newest:
            return None
        self._newest, self._victims = number, list(body.get("victims") or ())
        return _Incident(
            incident=number,
            generation=self._generation,
            cause=str(body.get("cause", "")),
            reason=str(body.get("reason", "")),
            nodes=frozenset(str(victim.get("node")) for victim in self._victims),
            victims=self._victims,
        )

    def _begin(self, case: _Incident, known_nodes: Collection[str] = ()) -> None:
        self._closed[case.incident] = asyncio.Event()
        task = asyncio.create_task(self._collect(case, known_nodes), name=f"diagnostics-{case.incident}")
        self._tasks.add(task)
        task.add_done_callback(self._done)

    async def finish(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` for running collections when the job ends, then cancel them."""
        self._ending.set()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=timeout_s)
        for task in self._tasks:
            task.cancel()

    def _done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            log.error("failed to collect diagnostics for an incident", exc_info=error)

    async def _await_reconnects(self, known_nodes: Collection[str]) -> None:
        """Wait up to `RECONNECT_WAIT_S` for agents to reconnect to a new controller."""
        until_s = clock.running_s() + RECONNECT_WAIT_S
        while (
            not self._ending.is_set()
            and clock.running_s() < until_s
            and set(known_nodes) - set(self._nodes())
        ):
            await asyncio.sleep(0.05)

    async def _collect(self, case: _Incident, known_nodes: Collection[str]) -> None:
        await self._await_reconnects(known_nodes)
        waits = [asyncio.create_task(event.wait()) for event in (self._closed[case.incident], self._ending)]
        await asyncio.wait(waits, timeout=RECOVERY_WAIT_S, return_when=asyncio.FIRST_COMPLETED)
        for wait in waits:
            wait.cancel()
        nodes = sorted(self._nodes(), key=lambda node: node not in case.nodes)
        first, others = nodes[:FIRST_ROUND_NODES], nodes[FIRST_ROUND_NODES:]
        async with self._concurrency:
            summaries = await self._ask(case, first, ANSWER_TIMEOUT_S)
            finding = await asyncio.to_thread(compare, list(summaries.values()), tuple(case.victims))
            if others and _is_plain_death(case, finding, summaries):
                await self._ask(case, others, None)
            elif others:
                summaries |= await self._ask(case, others, ANSWER_TIMEOUT_S)
                finding = await asyncio.to_thread(compare, list(summaries.values()), tuple(case.victims))
        del self._closed[case.incident]
        self._note(_body(case, nodes, summaries, finding))
        if _adds_information(finding, summaries):
            self._log_line(f"incident {case.incident}: {finding.text}", "info")

    async def _ask(
        self, case: _Incident, nodes: Sequence[str], timeout_s: float | None
    ) -> dict[str, dict[str, Any]]:
        """Ask the nodes to write their diagnostics, and return their summaries unless `timeout_s` is None."""
        about = {
            "incident": case.incident,
            "generation": case.generation,
            "reason": case.reason,
            "victims": [victim["worker"] for victim in case.victims],
        }
        answers = await self._ask_all(nodes, "evidence", about, timeout_s)
        return await parse_summaries(nodes, answers)


async def parse_summaries(nodes: Sequence[str], answers: Sequence[Answer]) -> dict[str, dict[str, Any]]:
    """Parse the summaries, keyed by node. Runs in a thread because thousands of them take seconds."""
    return await asyncio.to_thread(
        lambda: {node: parse_summary(answer) for node, answer in zip(nodes, answers, strict=False)}
    )


def parse_summary(answer: Answer) -> dict[str, Any]:
    """Parse a node's summary, or return `{"error": reason}`."""
    if not answer.ok:
        return {"error": answer.detail}
    try:
        value = json.loads(answer.data)
    except ValueError:
        return {"error": "the answer is not JSON"}
    return value if isinstance(value, dict) else {"error": "the answer is not a JSON object"}


def compare(
    summaries: Sequence[Mapping[str, Any]], victims: Sequence[Mapping[str, Any]] = ()
) -> DesyncFinding:
    """Determine the rank to blame from the nodes' summaries and the incident's victims."""
    return assign_blame(rank_views(summaries), {victim["rank"]: victim["cause"] for victim in victims})


def rank_views(summaries: Sequence[Mapping[str, Any]]) -> list[RankView]:
    """Parse the nodes' summaries, skipping malformed entries."""
    views = []
    for summary in summaries:
        for worker in summary.get("workers", ()):
            try:
                views.append(_view(worker))
            except (KeyError, ValueError, TypeError):
                log.warning("ignoring a malformed worker summary")
    return views


def _view(worker: Mapping[str, Any]) -> RankView:
    return RankView(
        rank=int(worker["rank"]),
        worker=int(worker["worker"]),
        step=int(worker["step"]),
        phase=str(worker["phase"]),
        state=str(worker["state"]),
        at=str(worker["at"]),
        died=not worker["alive"],
        waited_s=float(worker["waited_s"]),
        loop_exit_step=None if (exit_step := worker.get("loop_exit_step")) is None else int(exit_step),
        groups=tuple(
            GroupView(
                identity=str(group["identity"]),
                label=str(group["label"]),
                size=int(group["size"]),
                group_rank=int(group["group_rank"]),
                entered=int(group["entered"]),
                calls=tuple(_call(*call) for call in group["calls"]),
                usual_s=None if (usual_s := group.get("usual_s")) is None else float(usual_s),
            )
            for group in worker["groups"]
        ),
    )


@functools.lru_cache(maxsize=4096)  # members of a group report identical calls
def _call(sequence: int, operation: str, size: int, pending: bool, peer: int | None) -> CallView:
    return CallView(
        sequence=int(sequence),
        operation=str(operation),
        bytes=int(size),
        open=bool(pending),
        peer=None if peer is None else int(peer),
    )


def _adds_information(finding: DesyncFinding, summaries: Mapping[str, Mapping[str, Any]]) -> bool:
    """Return whether the finding adds anything to the failure that the incident already reported."""
    dead = {w["rank"] for summary in summaries.values() for w in summary.get("workers", ()) if not w["alive"]}
    if finding.kind == "outsider":
        return not set(finding.ranks) <= dead
    return finding.kind in ("mismatch", "deadlock")


def _is_plain_death(
    case: _Incident, finding: DesyncFinding, summaries: Mapping[str, Mapping[str, Any]]
) -> bool:
    """Return whether a death explains the incident: the victim was not waiting, and no live rank missed a
    collective.
    """
    dead = [
        worker
        for summary in summaries.values()
        for worker in summary.get("workers", ())
        if not worker["alive"]
    ]
    return (
        case.cause in ("death", "hardware", "node")
        and not _adds_information(finding, summaries)
        and all(float(worker["waited_s"]) < LONG_WAIT_S for worker in dead)
    )


def _body(
    case: _Incident, nodes: Sequence[str], summaries: Mapping[str, Mapping[str, Any]], finding: DesyncFinding
) -> dict[str, Any]:
    """Build the ledger note, bounded in size: file locations, waiting ranks and notable kernel messages."""
    workers = [(node, worker) for node, summary in summaries.items() for worker in summary.get("workers", ())]
    workers.sort(key=lambda entry: (entry[1]["alive"], -float(entry[1]["waited_s"])))
    keys = ("rank", "worker", "alive", "ended", "step", "phase", "waited_s", "state", "at", "stacks_from")
    rank_states = [
        {"node": node, "taken_s": summaries[node].get("taken_s"), **{k: worker[k] for k in keys}}
        for node, worker in workers[:MAX_RANKS_RECORDED]
    ]
    return {
        "about": "evidence",
        "incident": case.incident,
        "generation": case.generation,
        "blame": finding.body(),
        "stands": rank_states,
        "nodes": [
            _node_entry(node, summaries[node]) if node in summaries else {"node": node} for node in nodes
        ],
    }


def _node_entry(node: str, summary: Mapping[str, Any]) -> dict[str, Any]:
    if "error" in summary:
        return {"node": node, "error": summary["error"]}
    folders = [name for names in (summary.get("folders") or {}).values() for name in names]
    return {
        "node": node,
        "folder": summary.get("folder"),
        "workers": folders[-MAX_NOTABLE:],
        "notable": list(summary.get("notable") or ())[-MAX_NOTABLE:],
        "devices_from": summary.get("devices_from"),
    }
