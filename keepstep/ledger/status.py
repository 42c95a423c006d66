"""Builds the job status from the state machine's snapshot, or from the ledger of a job that is no longer
running.

It is shown by `keepstep status`, the live table and `--json`, and is never used for decisions.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

from keepstep import clock
from keepstep.core.launch import TRANSPARENT
from keepstep.core.overhead import with_added_time
from keepstep.core.state.checkpoints import CheckpointTotals
from keepstep.core.state.protection.rehearsal import Rehearsal
from keepstep.core.state.protection.verification import Verification
from keepstep.core.state.scheduling.spares import UNAVAILABLE
from keepstep.ledger.exclusions import ExclusionRecord
from keepstep.ledger.incidents import IncidentIndex
from keepstep.ledger.store import LedgerEntry


def live_status(
    snapshot: Mapping[str, Any], index: IncidentIndex, *, mode: str, started_s: float
) -> dict[str, Any]:
    """Return the status of a running job. `started_s` is a Unix time."""
    over = snapshot["exit_code"] is not None
    rank_rows = [_row(item, item["rank"], "playing", over) for item in snapshot["ranks"]]
    for row in rank_rows:
        if row["state"] == "playing":
            row["activity"] = _activity(snapshot, row["worker"])
    spares = [_row(item, None, item.get("readiness") or "starting", over) for item in snapshot["spares"]]
    waiting = snapshot.get("waiting")
    shown_wait = waiting or snapshot.get("awaited")
    # When all ranks restart, none has a step until it has been restored.
    recovered_step = snapshot["published"] if snapshot["state"] in ("recovering", "rehearsing") else 0
    return {
        "job": snapshot["job"],
        "mode": mode,
        "state": snapshot["state"],
        "started_s": started_s,
        "ended_s": None,
        "world_size": snapshot["world_size"],
        "size_range": snapshot.get("size_range"),
        "generation": snapshot["generation"],
        # Ignore replacements that have no state yet, so that the job's step does not drop to 0.
        "step": min((item["step"] for item in rank_rows if item["step"]), default=recovered_step),
        "published": snapshot["published"],
        "workers": rank_rows + spares,
        **({"workers_not_shown": hidden} if (hidden := snapshot.get("ranks_not_shown")) else {}),
        "nodes": _nodes(snapshot.get("nodes") or (), rank_rows, spares),
        "spares": _readiness(spares),
        "spares_wanted": snapshot.get("spares_wanted"),
        "slots_free": len(snapshot.get("free_slots") or ()),
        "waiting_for": shown_wait["for"] if shown_wait else None,
        "waiting_until_s": _unix_time_s(shown_wait["until_s"]) if shown_wait else None,
        "gives_up_s": _unix_time_s(waiting["until_s"]) if waiting else None,
        "moves": snapshot.get("moves", []),
        "fill": snapshot.get("fill", []),
        "draining": snapshot.get("draining", {}),
        "leaving": snapshot.get("leaving", []),
        "kept_out": snapshot.get("kept_out", []),
        "restarts": snapshot["restarts"],
        "ledger_lost": snapshot["ledger_lost"],
        "unkept_ranks": snapshot.get("unkept_ranks", []),
        "mirrors": snapshot.get("mirrors"),
        "protection": snapshot.get("protection"),
        "protection_mode": snapshot.get("protection_mode"),
        "verification": snapshot.get("verification"),
        "rehearsal": snapshot.get("rehearsal"),
        "can_rehearse": snapshot.get("can_rehearse", False),
        "rereading_needed": snapshot.get("rereading_needed"),
        "rereading": snapshot.get("rereading"),
        "notices": snapshot.get("notices", []),
        "checkpoints": snapshot.get("checkpoints"),
        "exit_code": snapshot["exit_code"],
        "reason": snapshot["reason"] or None,
        "outcome": _outcome(snapshot["exit_code"], stopped=snapshot.get("stopped", False)),
        "origin": snapshot.get("origin"),
        "queue": None,
        "add_node_advice": snapshot.get("add_node_advice"),
        "incident": index.newest(),
        "incidents": index.count(),
    }


def _outcome(exit_code: int | None, *, stopped: bool) -> str | None:
    """Return how the job has ended. Unlike `state`, this tells a requested stop from a failure."""
    if exit_code is None:
        return None
    return "finished" if exit_code == 0 else "stopped" if stopped else "failed"


def _activity(snapshot: Mapping[str, Any], worker: int) -> str:
    """Return what a rank's live worker is doing: "setup", "training", "restoring" or "waiting"."""
    incident = snapshot.get("incident")
    if incident is not None and snapshot["state"] != "migrating":
        return "restoring" if worker in incident["replacements"].values() else "waiting"
    return "setup" if snapshot["state"] == "setup" else "training"


def _unix_time_s(machine_s: float | None) -> int | None:
    """Convert a reading of `clock.running_s` to Unix time, rounded to seconds so that repeated calls agree."""
    return None if machine_s is None else round(machine_s - clock.running_s() + time.time())


def _nodes(
    nodes: Sequence[Mapping[str, Any]],
    rank_rows: Iterable[Mapping[str, Any]],
    spares: Iterable[Mapping[str, Any]],
) -> list[dict[str, Any]]:
    """List each node with its ranks and spares. `state` is the state of its agent, or None if unknown."""
    ranks: dict[str, list[int]] = {}
    for row in rank_rows:
        ranks.setdefault(row["node"], []).append(row["rank"])
    waiting = Counter(row["node"] for row in spares if row["state"] != UNAVAILABLE)
    return [
        {
            "node": node["node"],
            "state": node.get("state"),
            "silent_s": node.get("silent_s"),
            "slots": node.get("slots"),
            "labels": dict(node.get("labels") or {}),
            "ranks": ranks.get(node["node"], []),
            "spares": waiting[node["node"]],
        }
        for node in nodes
    ]


def _readiness(spares: Sequence[Mapping[str, Any]]) -> dict[str, int]:
    """Count the spares by readiness."""
    return {state: sum(row["state"] == state for row in spares) for state in ("hot", "warm", "starting")}


def _row(worker: Mapping[str, Any], rank: int | None, state: str, over: bool) -> dict[str, Any]:
    standing = worker.get("standing")
    if over:
        state = "ended"
    elif rank is not None and standing in ("ending", "exited", "unknown"):
        state = "dead"
    return {
        "worker": worker["worker"],
        "rank": rank,
        "node": worker["node"],
        "slot": worker["slot"],
        "pid": worker.get("pid"),
        "state": state,
        "step": worker["step"],
    }


def _stored_exclusions(directory: str | None) -> list[dict[str, Any]]:
    """Return the exclusions that the job's next run would find. That run also reports unreadable files."""
    try:
        exclusions = ExclusionRecord(Path(directory)).read(lambda _: None) if directory else {}
    except OSError:
        return []
    return [asdict(exclusion) for exclusion in exclusions.values()]


def past_status(entries: Iterable[LedgerEntry]) -> dict[str, Any]:
    """Return the status of a job whose controller is gone, from the ledger alone.

    `state` is "lost" if there is no end entry: the controller was killed or its machine went down.
    """
    index = IncidentIndex()
    job: dict[str, Any] = {}
    generation: dict[str, Any] = {}
    places: dict[int, dict[str, Any]] = {}
    end: dict[str, Any] = {}
    mode: dict[str, Any] = {}
    verification = Verification()
    rehearsal = None
    checkpoints = CheckpointTotals()
    for entry in entries:
        body = entry.value()
        index.add(entry.kind, body, entry.time_s)
        index.keep_only_newest()
        if entry.kind == "job":
            job = {**body, "started_s": entry.time_s}
        elif entry.kind == "generation":
            generation = body
            verification = verification.after_restart() if body.get("fresh") else verification
        elif entry.kind == "note" and body.get("about") == "resize":
            job["world_size"] = body["world_size"]
        elif entry.kind == "note" and body.get("about") == "mode":
            mode = body
        elif entry.kind == "note" and body.get("about") == "verification":
            verification.restore(body, job["world_size"])
        elif entry.kind == "note" and body.get("about") == "worker":
            places[body["worker"]] = body
        elif entry.kind == "note" and body.get("about") == "checkpoint":
            checkpoints.add(body)
        elif entry.kind == "note" and body.get("about") == "rehearsal":
            rehearsal = Rehearsal.from_body(body).body()
            verification.record_rehearsal(body)
        elif entry.kind == "end":
            end = {**body, "ended_s": entry.time_s}
    exit_code = end.get("exit_code")
    steps = end.get("steps")  # missing in ledgers from earlier versions
    return {
        "job": job.get("job", ""),
        "mode": "observe" if job.get("observe") else "run",
        "state": "lost" if not end else "finished" if exit_code == 0 else "failed",
        "started_s": job.get("started_s"),
        "ended_s": end.get("ended_s"),
        "world_size": job.get("world_size", 0),
        "size_range": job.get("size_range"),
        "generation": generation.get("number"),
        "step": steps,
        "published": steps,
        "workers": [
            {
                "worker": worker,
                "rank": rank,
                "node": places.get(worker, {}).get("node"),
                "slot": places.get(worker, {}).get("slot"),
                "pid": None,
                "state": "ended" if end else "unknown",
                "step": steps if exit_code == 0 else None,
            }
            for rank, worker in enumerate(generation.get("ranks", ()))
        ],
        "nodes": [],
        "spares": None,
        "spares_wanted": None,
        "slots_free": None,
        "waiting_for": None,
        "waiting_until_s": None,
        "gives_up_s": None,
        "moves": [],
        "fill": [],
        "draining": {},
        "leaving": [],
        "kept_out": [],
        "exclusions": _stored_exclusions(job.get("exclusions_dir")),
        "node_requests": [],
        "deputies": [],
        "restarts": None,
        "ledger_lost": None,
        "directory_problems": [],
        "unkept_ranks": [],
        "mirrors": None,
        "protection": None,
        "protection_mode": mode.get("mode"),
        "verification": verification.body(job["world_size"], drills_on=mode["drill_interval_s"] > 0)
        if mode.get("mode") == TRANSPARENT
        else None,
        "rehearsal": rehearsal,
        "can_rehearse": False,
        "rereading_needed": None,
        "rereading": None,
        "notices": verification.notices,
        "checkpoints": checkpoints.body(job["checkpoint_dir"]) if "checkpoint_dir" in job else None,
        "overhead": with_added_time(end["overhead"]) if end.get("overhead") else None,
        "exit_code": exit_code,
        "reason": end.get("reason"),
        "outcome": _outcome(exit_code, stopped=end.get("by") == "stop"),
        "origin": job.get("origin"),
        "queue": None,
        "add_node_advice": None,
        "incident": index.newest(),
        "incidents": index.count(),
    }
