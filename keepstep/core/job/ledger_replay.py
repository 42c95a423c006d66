"""Rebuild a restarted controller's state from the ledger.

Workers are assumed to be alive until their agent rejoins and lists the live ones. Ledgers of earlier releases
must stay readable, so the strings matched here cannot change.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from keepstep.core.actions import EndJob, Persist
from keepstep.core.causes import RecoveryFault
from keepstep.core.job.checkpoint_rules import restore_checkpoint_note
from keepstep.core.job.failures.policy_actions import lift_quarantine, restore_decision
from keepstep.core.job.launch.fallback import forget_protected_start
from keepstep.core.job.scheduling.migration import clear_drain
from keepstep.core.job.scheduling.probation import apply_probation, clear_probation
from keepstep.core.replicas.table import ReplicaTable
from keepstep.core.state.checkpoints import LastSave
from keepstep.core.state.earlier_ledgers import EntryUpgrader
from keepstep.core.state.generations import generation_from_body
from keepstep.core.state.incident import (
    EARLY_WARM_UP,
    ITEM_NOTE,
    RECOVERY_FAULTS,
    UNREPEATABLE,
    incident_from_body,
)
from keepstep.core.state.job_state import JobState
from keepstep.core.state.membership import Worker, WorkerStage
from keepstep.core.state.nodes import UNDATED, AgentConnectionState, NodeState
from keepstep.core.state.protection.mirrors import MirrorLocality, MirrorSharing
from keepstep.core.state.protection.rehearsal import Rehearsal
from keepstep.core.state.protection.script_restarts import ScriptRestarts
from keepstep.core.state.scheduling.backfill import backfill_from_body
from keepstep.core.state.scheduling.exclusions import EXCLUSION
from keepstep.core.state.scheduling.gpus import GpuLayout
from keepstep.core.state.scheduling.migrations import OWN_AGENT, POLICY, Migration, MigrationStage
from keepstep.core.state.suspicions import GivenUpNode


def rebuild(state: JobState, entries: Iterable[Persist], clock_shift_s: float) -> None:
    """Fill `state` from the ledger. Raises ValueError if the generations are not consecutive.

    `clock_shift_s` is this controller's clock minus the earlier controller's.
    """
    open_incident: Mapping[str, Any] | None = None
    lost: dict[str, bool] = {}  # by node
    warmed_up: list[int] = []  # the spares that have begun an early warm-up
    upgrader = EntryUpgrader()
    for entry in entries:
        body = upgrader.upgrade(entry.kind, entry.body)
        match entry.kind:
            case "job":
                state.lifecycle.begin()
            case "generation":
                _restore_generation(state, body)
            case "incident":
                state.incident_count = max(state.incident_count, int(body["number"]))
                open_incident = body
            case "incident_phase":
                open_incident = body
            case "incident_closed":
                open_incident = None
                state.recovery.measured.learn(body)
                state.recovery.is_script_unrepeatable |= UNREPEATABLE in body.get("evidence", {})
            case "note":
                _restore_note(state, body, clock_shift_s)
                if body.get("about") in ("node", "node_lost"):
                    lost[str(body["node"])] = body["about"] == "node_lost"
                if body.get("about") == EARLY_WARM_UP:
                    warmed_up += map(int, body["workers"])
                    state.early_warm_ups.discarded += len(body["workers"])
                if body.get("about") == ITEM_NOTE and open_incident is not None:
                    items = [*open_incident[body["key"]], body["item"]]
                    open_incident = {**open_incident, body["key"]: items}
                if body.get("about") == "restart":
                    state.restarts.note(0, float(body["at_s"]) + clock_shift_s)
                    state.restarts.counted = int(body.get("counted", state.restarts.counted))
                    state.members.launch.restart_count += 1
                    if open_incident is not None:
                        open_incident = {**open_incident, "resolution": body.get("resolution", "")}
            case "end":
                # The end was persisted, but may not have been executed.
                state.conclude(EndJob(exit_code=int(body["exit_code"]), reason=str(body["reason"])))
    state.protection.shards = state.protection.replicas.shards()
    _restore_workers(state, lost)
    for number in warmed_up:
        if state.members.workers[number].stage is WorkerStage.STARTING:  # no generation has given it its rank
            state.members.workers[number].stage = WorkerStage.ENDING
    state.cancel_rehearsal("the controller has restarted")
    if open_incident is not None:
        # Resumed members will report again, and dead ones are found when their agent rejoins.
        state.incident = incident_from_body(open_incident, clock_shift_s)
        _restore_faults(state, state.incident.evidence)
        state.log(f"continuing with incident {state.incident.number}: {state.incident.reason}", "warning")


def _restore_faults(state: JobState, evidence: Mapping[str, Any]) -> None:
    """Keep a recovery that has failed from being tried again."""
    state.recovery.is_script_unrepeatable |= UNREPEATABLE in evidence
    failed = evidence.get(RECOVERY_FAULTS)
    if failed is not None and failed["generation"] == len(state.generations) - 1:
        state.recovery.unrestorable = failed["reason"]
        state.recovery.faults = set(map(RecoveryFault, failed["faults"]))


def _restore_workers(state: JobState, lost: Mapping[str, bool]) -> None:
    """Expect every node with workers to rejoin, except those that were lost and whose ranks were replaced."""
    workers = state.members.workers
    members = state.generations[-1].members if state.generations else ()
    first = state.resize.first_worker or 0  # earlier workers have another world size
    in_use = {workers[number].node for number in members if number in workers and number >= first}
    gone = {node for node in state.nodes if lost.get(node) and node not in in_use}
    for node in sorted(gone):
        state.link(state.nodes[node], AgentConnectionState.LOST)
    state.node_health.absent = {worker.node for worker in workers.values()} - gone
    if (launch := state.members.launch).runs_only_script:  # earlier workers have Keepstep's process groups
        first = min(launch.ranks, default=state.members.next_number)
    for worker in workers.values():
        alive = WorkerStage.RUNNING if worker.number in state.all_members else WorkerStage.STARTING
        alive = WorkerStage.ENDING if worker.number < first else alive
        worker.stage = WorkerStage.EXITED if worker.node in gone else alive


def _restore_generation(state: JobState, body: Mapping[str, Any]) -> None:
    generation = generation_from_body(body)
    if generation.number != len(state.generations):
        raise ValueError(f"generation {generation.number} follows {len(state.generations) - 1} in the ledger")
    state.add_generation(generation)
    state.progress.published_before = (
        generation.start_step if generation.fresh else int(body.get("published", 0))
    )
    state.all_members.update(generation.members)
    if generation.fresh:
        state.checkpoints.loading = set(generation.ranks) if generation.checkpoint else None
        state.checkpoints.loaded_size = int(body.get("saved_world_size", 0))
        state.resize.prior_updates = state.checkpoints.last = None
        state.checkpoints.started |= not generation.checkpoint


def _restore_note(state: JobState, body: Mapping[str, Any], clock_shift_s: float) -> None:
    match body.get("about"):
        case "worker":
            state.members.adopt(
                Worker(number=int(body["worker"]), node=str(body["node"]), slot=int(body["slot"]))
            )
            state.early_warm_ups.worker_started()
        case "launch":
            launch, first = state.members.launch, int(body["first_worker"])
            launch.ranks = {first + rank: rank for rank in range(state.config.world_size)}
            launch.master_addr, launch.restart_count = str(body["master_addr"]), int(body["restart_count"])
            launch.relaunching = False
        case "mode":
            state.members.launch.mode, state.members.launch.init_called = str(body["mode"]), True
        case "obstacle":
            state.members.launch.obstacle = str(body["reason"])
        case "unprotected_restart":
            forget_protected_start(state)
        case "verification":
            state.verification.restore(body, state.config.world_size)
        case "rehearsal":
            state.rehearsal = Rehearsal.from_body(body)
            state.verification.record_rehearsal(body)
        case "in_place":
            state.recovery.in_place[int(body["worker"])] = (
                None if body["successor"] is None else int(body["successor"])
            )
        case "uses_gpus":
            state.note_gpu_use()
        case "gpus":
            state.gpus.layout = GpuLayout.from_body(body)
        case "slot_failure":
            worker, at_s = state.members.workers[int(body["worker"])], float(body["at_s"]) + clock_shift_s
            state.node_groups.record_failure(worker, at_s, avoid=bool(body["avoid"]))
        case "node":
            name = str(body["node"])
            labels = {str(key): str(value) for key, value in body["labels"].items()}
            state.nodes[name] = node = NodeState(name=name, labels=labels, peer=str(body["peer"]))
            node.since_s = UNDATED
            state.link(node, AgentConnectionState.DISCONNECTED)  # until it joins again
            state.members.apply_labels(node)
            state.resize.node_joined()
            state.suspicions.given_up.pop(name, None)
        case "node_given_up":
            timeout_at_s = float(body["timeout_at_s"]) + clock_shift_s
            state.suspicions.given_up[str(body["node"])] = GivenUpNode(int(body["incident"]), timeout_at_s)
        case "shrinking":
            state.checkpoints.last = LastSave(
                exit_code=0, reason=str(body["reason"]), shrinks=True, is_repeat=True
            )
        case "giving_up":
            state.checkpoints.last = LastSave(**body["save"], is_repeat=True)
        case "resize":
            state.checkpoints.last = None
            state.lifecycle.restart()
            state.progress.setup_over = False
            state.checkpoints.loading = set()
            state.set_world_size(int(body["world_size"]))
            state.resize.failed_sizes = set(map(int, body["failed_sizes"]))
        case "prior_updates":
            state.resize.prior_updates = int(body["updates"])
        case "restart":
            state.checkpoints.last = None
            state.lifecycle.restart()
            state.progress.setup_over = False
            state.checkpoints.loading = set()
        case "checkpoint":
            restore_checkpoint_note(state, body)
        case "probation":
            apply_probation(state, body, clock_shift_s)
        case "probation_ended":
            clear_probation(state, (str(body["node"]), int(body["slot"])))
        case "drain":
            if state.spare_pool.probations.is_drained(str(body["node"])):
                clear_drain(state, str(body["node"]))
            state.moves.draining[str(body["node"])] = str(body["reason"])
            state.moves.drain_decisions[str(body["node"])] = body["decision"]
            if body["by"] == OWN_AGENT:
                state.moves.leaving.add(str(body["node"]))
            if body["by"] == POLICY:
                state.moves.by_policy.add(str(body["node"]))
            if body["by"] == EXCLUSION:
                state.exclusions.avoided.add(str(body["node"]))
        case "left":
            state.moves.draining.pop(str(body["node"]), None)
            state.moves.leaving.discard(str(body["node"]))
        case "undrain":
            clear_drain(state, str(body["node"]), repeats_self_tests=bool(body.get("self_tests")))
        case "move":
            _restore_migration(state, body)
        case "policy":
            restore_decision(state, body, clock_shift_s)
        case "last_resort":
            lift_quarantine(state, [(str(node), int(slot)) for node, slot in body["slots"]])
        case "fill":
            state.fill.keep(backfill_from_body(dict(body)))
        case "retired":
            state.moves.retired.add(int(body["worker"]))
            state.invalidate_members()
        case "self_check":
            failing = state.protection.self_checks.setdefault(int(body["worker"]), {})
            failing[str(body["check"])] = str(body["reason"])
            if not body["reason"]:
                del failing[str(body["check"])]
        case "script_restarts":
            state.script_restarts = ScriptRestarts.from_body(body, clock_shift_s)
        case "no_commit":
            state.protection.no_commit_reason = body["reason"]
        case "fingerprint":
            state.protection.divergence = str(body["text"])
        case "retry":
            state.exception_retries.times_s.append(float(body["at_s"]) + clock_shift_s)
        case "nan":
            state.protection.comparisons.has_reported_nan = True
        case "finished":
            state.lifecycle.begin_finishing()
            state.finish.final_step = int(body["step"])
            state.finish.cut_short = {
                int(rank): int(worker) for rank, worker in body.get("cut_short", {}).items()
            }
        case "spare_check" if body.get("proven", True):
            state.members.count_failed_check(str(body["node"]), int(body["slot"]))
        case "borrow":
            state.preemptions.restore(body)
        case "spare_memory" | "spare_rehearsal":
            state.spare_pool.stays_warm = True
        case "quarantine":
            state.members.quarantined.add((str(body["node"]), int(body["slot"])))
        case "state":
            state.protection.replicas = ReplicaTable.load(body)
        case "mirrors":
            state.mirrors.restore(body)
        case "mirror_locality":
            state.mirrors.locality = MirrorLocality.from_note(body)
        case "mirror_sharing":
            state.mirrors.sharing = MirrorSharing.from_note(body, clock_shift_s)
        case "setup_over":
            state.resize.trained_size = state.config.world_size
            resumed = state.transparent and state.start_step  # such a job has no steps of setup
            state.progress.setup_over = True
            state.progress.published = state.start_step if resumed else state.setup_steps


def _restore_migration(state: JobState, body: Mapping[str, Any]) -> None:
    """Restore a migration. An unfinished one starts over, ignoring what its target had copied."""
    rank = int(body["rank"])
    if body["stage"] != MigrationStage.ASKED.value:
        state.moves.by_rank.pop(rank, None)
        return
    state.moves.by_rank[rank] = Migration(
        rank=rank,
        source=int(body["source"]),
        reason=str(body["reason"]),
        by=str(body["by"]),
        unit=str(body["unit"]),
        to=str(body["to"]),
        decision=body["decision"],
        asked_s=UNDATED,
    )
    if state.moves.by_rank[rank].is_manual:
        state.node_groups.detached.add(rank)
