"""The controller's state machine.

`step(event, now_s)` applies the event and then runs the rules in `keepstep.core.job.decisions`. The caller
executes the returned actions in order and sends `Ticked` at `next_deadline_s`. Time is in seconds on the
caller's clock and must not decrease.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from keepstep.core.actions import Action, Persist, ReturnMachine
from keepstep.core.events import (
    AgentDisconnected,
    AgentJoined,
    AgentLost,
    BackfillEnded,
    BackupMissed,
    BackupRegained,
    BackwardPassesCounted,
    CensusTaken,
    CheckpointEvent,
    CollectiveStalled,
    DrillFinished,
    DrillStallCharged,
    Event,
    ExceptionRaised,
    ExclusionsChanged,
    FailureReported,
    FingerprintTaken,
    GpuChosen,
    GroupTimedOut,
    HeartbeatMissed,
    HeartbeatResumed,
    InputsCompared,
    LeaveAnnounced,
    LimitsNoticed,
    LinkMeasured,
    LongSegmentsTimed,
    MigrationSourceReady,
    MigrationSourceStopped,
    MigrationTargetReady,
    MirrorChanged,
    ModeChosen,
    NetworkRated,
    NodeProgressed,
    NodeRecoveryPlanned,
    NodeResumed,
    OverheadMeasured,
    PersistFailed,
    PersistResumed,
    PreemptionEvent,
    PriorUpdatesCounted,
    ProbeAnswered,
    Progressed,
    RanksAwaited,
    RanksStalled,
    ReachabilityChanged,
    RecoveryPlanned,
    ReplicaEvent,
    RereadingEstimated,
    RereadingProgressed,
    RestartChecked,
    RestoreFailed,
    Resumed,
    ScriptEnded,
    ScriptFailed,
    ScriptSaveFound,
    ScriptTimeoutsChanged,
    SelfCheckFailed,
    SelfCheckPassed,
    SignalSeen,
    SpareChecked,
    StateDescribed,
    StateReceived,
    StepDiffered,
    StepRejected,
    StopRequested,
    StorageFailed,
    Ticked,
    UsageRejected,
    WorkerContinued,
    WorkerExited,
    WorkerFinished,
    WorkerIdle,
    WorkerSuspected,
)
from keepstep.core.failure_reports import STARTUP
from keepstep.core.job.batching import as_batch, merge_resumed
from keepstep.core.job.broadcast import schedule_broadcast
from keepstep.core.job.checkpoint_rules import handle_checkpoint_event
from keepstep.core.job.checkpointing.last_save import stop_requested
from keepstep.core.job.checkpointing.signals import stop_if_all_signalled
from keepstep.core.job.decisions import advance, next_deadline_s
from keepstep.core.job.divergence import handle_replica_event
from keepstep.core.job.ending.shutdown import begin_finish, script_ended, script_failed, usage_rejected
from keepstep.core.job.failures.agents import agent_joined, node_lost
from keepstep.core.job.failures.node_failure import (
    agent_disconnected,
    heartbeat_missed,
    heartbeat_resumed,
    probe_answered,
)
from keepstep.core.job.failures.partition import partition_probe_answered, reachability_changed
from keepstep.core.job.failures.peer_faults import count_unexplained_failures
from keepstep.core.job.failures.policy_actions import advance_policy, signal_seen
from keepstep.core.job.failures.worker_loss import process_lost
from keepstep.core.job.launch.fallback import protection_unavailable
from keepstep.core.job.launch.sizes import prior_updates_counted
from keepstep.core.job.ledger_replay import rebuild
from keepstep.core.job.modes import mode_chosen
from keepstep.core.job.progress import (
    advance_published,
    failure_reported,
    is_current_report,
    progressed,
    recovery_planned,
    resumed,
)
from keepstep.core.job.protection.backups import backup_missed, backup_regained
from keepstep.core.job.protection.first_commit import backward_passes_counted
from keepstep.core.job.protection.inputs import forget_lost_observers, inputs_compared
from keepstep.core.job.protection.mirrors import mirror_changed, update_mirrors
from keepstep.core.job.protection.notices import add_notice, limits_noticed
from keepstep.core.job.protection.replica_rules import log_replicas, replicas, state_described
from keepstep.core.job.protection.script_restarts import restart_checked, script_save_found
from keepstep.core.job.protection.self_checks import (
    fingerprint_taken,
    protection,
    self_check_failed,
    self_check_passed,
)
from keepstep.core.job.protection.shared_mirrors import overhead_measured
from keepstep.core.job.protection.verification import (
    census_taken,
    drill_finished,
    drill_stall_charged,
    long_segments_timed,
    spare_is_uncontained,
)
from keepstep.core.job.requests import Request, handle_request, rejection_reason
from keepstep.core.job.rereading import rereading_estimated, rereading_progressed
from keepstep.core.job.restarts_in_place import restore_failed
from keepstep.core.job.resuming import check_mode
from keepstep.core.job.retries.differences import step_differed
from keepstep.core.job.retries.exceptions import exception_raised
from keepstep.core.job.retries.nan import step_rejected
from keepstep.core.job.retries.rehearsal import rank_paused
from keepstep.core.job.retries.storage import storage_failed
from keepstep.core.job.scheduling.backfill import backfill_ended
from keepstep.core.job.scheduling.exclusions import exclusions_changed
from keepstep.core.job.scheduling.gpus import advance_gpu_layout, gpu_chosen
from keepstep.core.job.scheduling.migration import leave_announced, source_ready, source_stopped, target_ready
from keepstep.core.job.scheduling.preemption import (
    advance_preemptions,
    handle_preemption_event,
    machines_to_return,
)
from keepstep.core.job.scheduling.spare_checks import (
    enforce_memory_limit,
    link_measured,
    spare_checked,
    state_size_learned,
)
from keepstep.core.job.status import snapshot
from keepstep.core.job.suspicions.costs import script_timeouts_changed
from keepstep.core.job.suspicions.early_warm_ups import advance_early_warm_ups, spare_warmed_up
from keepstep.core.job.suspicions.records import refute_if_returned
from keepstep.core.job.suspicions.silence import judge_suspects
from keepstep.core.job.suspicions.stalls import collective_stalled, ranks_stalled
from keepstep.core.job.suspicions.timeouts import group_timed_out, judge_rereadings, judge_restores
from keepstep.core.job.suspicions.workers import ranks_awaited, worker_suspected, workers_continued
from keepstep.core.process_status import describe_status
from keepstep.core.state.job_config import JobConfig
from keepstep.core.state.job_state import JobState
from keepstep.core.state.lifecycle import JobPhase
from keepstep.core.state.membership import WorkerStage

__all__ = ["JobConfig", "JobMachine"]


class JobMachine:
    """The state machine of one job. After `EndJob` it ignores all events."""

    def __init__(self, config: JobConfig) -> None:
        self.state = JobState(config=config)

    @classmethod
    def resume(
        cls, config: JobConfig, entries: Iterable[Persist], *, clock_shift_s: float = 0.0
    ) -> JobMachine:
        """Restore a machine from an earlier controller's ledger entries, oldest first.

        Every agent must then rejoin with its live workers, and idle workers must report that they are idle
        again.
        """
        machine = cls(config)
        rebuild(machine.state, entries, clock_shift_s)
        return machine

    @property
    def config(self) -> JobConfig:
        return self.state.config

    def step(self, event: Event, now_s: float) -> list[Action]:
        """Apply one event and return the actions to execute, in order."""
        state = self.state
        if state.phase is JobPhase.NEW and isinstance(event, ExclusionsChanged):
            # The job begins with its first node, which a scheduler may take hours to start.
            exclusions_changed(state, event, now_s)
        elif state.phase is not JobPhase.OVER:
            self._take(event, now_s)
            judge_suspects(state, now_s)
            judge_rereadings(state, now_s)
            judge_restores(state, now_s)
            count_unexplained_failures(state, now_s)
            advance_gpu_layout(state)
            advance_policy(state, now_s)
            advance_preemptions(state, now_s)
            advance_early_warm_ups(state, now_s)
            advance(state, now_s)
            forget_lost_observers(state)
            self._warm_up_spares()
        actions, state.actions = state.actions, []
        return actions

    def _take(self, event: Event, now_s: float) -> None:
        state = self.state
        self._begin()
        match event:
            case AgentJoined():
                for number in event.finished:
                    self._worker_finished(WorkerFinished(worker=number, step=0), now_s)
                workers_continued(state, event.workers)
                refute_if_returned(state, event, now_s)
                agent_joined(state, event, now_s)
            case AgentLost():
                node_lost(state, event.node, event.reason, now_s, event.first_evidence_s)
            case AgentDisconnected():
                agent_disconnected(state, event, now_s)
            case HeartbeatMissed():
                heartbeat_missed(state, event, now_s)
            case HeartbeatResumed():
                heartbeat_resumed(state, event, now_s)
            case ProbeAnswered():
                probe_answered(state, event)
                partition_probe_answered(state, event)
            case ReachabilityChanged():
                reachability_changed(state, event, now_s)
            case WorkerIdle():
                self._worker_idle(event)
            case SpareChecked():
                spare_checked(state, event, now_s)
            case GpuChosen():
                gpu_chosen(state, event)
            case LinkMeasured():
                link_measured(state, event, now_s)
            case WorkerExited():
                self._worker_exited(event, now_s)
            case WorkerSuspected():
                worker_suspected(state, event, now_s)
            case WorkerContinued():
                workers_continued(state, (event.worker,))
            case RanksStalled():
                ranks_stalled(state, event, now_s)
            case FailureReported():
                failure_reported(state, event, now_s)
            case Progressed():
                progressed(state, event.generation, event.published, {event.worker: event.step}, now_s)
            case NodeProgressed():
                progressed(state, event.generation, event.published, event.steps, now_s)
            case BackupMissed():
                backup_missed(state, event)
                if state.node_health.suspected:  # a backup node is replaced before it counts as lost
                    schedule_broadcast(state, now_s)
            case BackupRegained():
                backup_regained(state, event)
            case MirrorChanged():
                mirror_changed(state, event, now_s)
            case RecoveryPlanned():
                recovery_planned(state, as_batch(event), now_s)
            case StateReceived():
                if state.incident is not None and is_current_report(state, event.worker, event.generation):
                    state.incident.record_transfer(event, state.member_ranks[event.worker], now_s)
            case NodeRecoveryPlanned():
                recovery_planned(state, event, now_s)
            case Resumed():
                resumed(state, merge_resumed("", [event]), now_s)
            case NodeResumed():
                resumed(state, event, now_s)
            case FingerprintTaken():
                fingerprint_taken(state, event)
            case StateDescribed():
                if state_described(state, event):
                    update_mirrors(state, now_s)
                    if state.incident is None:  # otherwise its end does, when the new workers count as copies
                        log_replicas(state)
                    state_size_learned(state, now_s)
            case _ if isinstance(event, ReplicaEvent):
                handle_replica_event(state, event, now_s)
            case ModeChosen():
                mode_chosen(state, event, now_s)
                check_mode(state, event, now_s)
            case PriorUpdatesCounted():
                prior_updates_counted(state, event)
            case CensusTaken():
                census_taken(state, event)
            case BackwardPassesCounted():
                backward_passes_counted(state, event, now_s)
            case LimitsNoticed():
                limits_noticed(state, event)
            case RereadingEstimated():
                rereading_estimated(state, event)
            case RereadingProgressed():
                rereading_progressed(state, event, now_s)
            case ScriptSaveFound():
                script_save_found(state, event, is_protected=protection(state).on)
            case RestartChecked():
                restart_checked(state, event, now_s)
            case InputsCompared():
                inputs_compared(state, event, now_s)
            case DrillStallCharged():
                drill_stall_charged(state, event, now_s)
            case LongSegmentsTimed():
                long_segments_timed(state, event)
            case DrillFinished():
                drill_finished(state, event, now_s)
            case RestoreFailed():
                restore_failed(state, event, now_s)
            case StepDiffered():
                step_differed(state, event, now_s)
            case StorageFailed():
                storage_failed(state, event, now_s)
            case SelfCheckFailed() if event.check == STARTUP:
                protection_unavailable(state, event, now_s)
            case SelfCheckFailed():
                self_check_failed(state, event)
            case SelfCheckPassed():
                self_check_passed(state, event)
            case ExceptionRaised():
                exception_raised(state, event, now_s)
            case StepRejected(is_rehearsal=True):
                rank_paused(state, event, now_s)
            case StepRejected():
                step_rejected(state, event, now_s)
            case ScriptFailed():
                script_failed(state, event, now_s)
            case ScriptEnded():
                script_ended(state, event, now_s)
            case UsageRejected():
                usage_rejected(state, event, now_s)
            case WorkerFinished():
                self._worker_finished(event, now_s)
            case _ if isinstance(event, Request):
                handle_request(state, event, now_s)
            case ExclusionsChanged():
                exclusions_changed(state, event, now_s)
            case LeaveAnnounced():
                leave_announced(state, event, now_s)
                stop_if_all_signalled(state, now_s)
            case MigrationSourceStopped():
                source_stopped(state, event, now_s)
            case MigrationSourceReady():
                source_ready(state, event)
            case MigrationTargetReady():
                target_ready(state, event, now_s)
                spare_warmed_up(state, event)
            case BackfillEnded():
                backfill_ended(state, event)
            case _ if isinstance(event, PreemptionEvent):
                handle_preemption_event(state, event, now_s)
            case _ if isinstance(event, CheckpointEvent):
                handle_checkpoint_event(state, event, now_s)
            case SignalSeen():
                signal_seen(state, event, now_s)
            case NetworkRated():
                state.node_health.network_rated(event.impaired)
            case OverheadMeasured():
                overhead_measured(state, event.window, now_s)
            case PersistFailed():
                self._persist_failed(event)
            case PersistResumed():
                state.ledger_lost = event.missing > 0
            case StopRequested():
                stop_requested(state, event, now_s)
            case ScriptTimeoutsChanged():
                script_timeouts_changed(state, event)
            case RanksAwaited():
                ranks_awaited(state, event, now_s)
            case GroupTimedOut():
                group_timed_out(state, event, now_s)
            case CollectiveStalled():
                collective_stalled(state, event, now_s)
            case Ticked():
                pass

    def next_deadline_s(self, now_s: float) -> float | None:
        """Return when to send `Ticked` if no other event arrives first, or None if there is no deadline."""
        return next_deadline_s(self.state, now_s)

    def snapshot(self, most: int | None = None) -> dict[str, Any]:
        """Return the job's status as JSON data. For `most`, see `keepstep.core.job.status`."""
        return snapshot(self.state, most)

    def rejection_reason(self, event: Request) -> str | None:
        """Return why a request would be rejected, or None if it would be accepted."""
        return rejection_reason(self.state, event)

    def away(self) -> frozenset[str]:
        """Return the nodes whose agents have not rejoined since this controller was restored."""
        return frozenset(self.state.node_health.absent)

    def is_cut_short(self) -> bool:
        """Return whether the job was told to stop before its last step. It may still be saving."""
        last = self.state.checkpoints.last
        return (
            bool(self.state.lifecycle.stopping or (last and last.signal))
            and not self.state.lifecycle.finishing
        )

    def unsaved_steps(self) -> int:
        """Return the committed steps that no checkpoint held when the job ended."""
        return self.state.lifecycle.unsaved_steps

    def machines_to_return(self) -> list[ReturnMachine]:
        """Return the actions that release preempted machines after the job has ended."""
        return machines_to_return(self.state)

    def replicas(self) -> dict[str, Any]:
        """Return the replica table that `keepstep replicas` shows."""
        return replicas(self.state)

    def _begin(self) -> None:
        state = self.state
        if state.phase is JobPhase.NEW:
            state.lifecycle.begin()
            config = state.config
            body = {"job": config.job, "world_size": config.world_size, "spares": config.spares}
            body["origin"] = config.origin.body()
            if config.checkpoints is not None:
                body["checkpoint_dir"] = config.checkpoints.directory
            if config.exclusions_dir:
                body["exclusions_dir"] = config.exclusions_dir
            if config.min_nodes:
                body["size_range"] = config.size_range()
            if config.is_test:
                body["test"] = True
            state.persist("job", {**body, "max_restarts": config.max_restarts, "observe": config.observe})

    # ---- nodes and workers ----------------------------------------------------------------------

    def _worker_idle(self, event: WorkerIdle) -> None:
        worker = self.state.members.workers.get(event.worker)
        if worker is None or worker.stage not in (WorkerStage.STARTING, WorkerStage.IDLE):
            return
        self.state.restarts.forget_start_failures()
        if self.state.lifecycle.restarting and event.readiness == "hot":
            self.state.kill(worker.number, "it warmed up before the job was restarted")
            return
        worker.stage, worker.readiness = WorkerStage.IDLE, event.readiness
        worker.pid = event.pid or worker.pid
        if event.uncontained_reason:
            worker.is_uncontained = True
            add_notice(self.state, event.uncontained_reason)
            spare_is_uncontained(self.state)
        if event.readiness == "hot":
            self.state.spare_pool.spare_became_hot()
            enforce_memory_limit(self.state, worker, event.held_bytes)

    def _warm_up_spares(self) -> None:
        """Tell spares to warm up, unless a rank is vacant and they are about to be assigned to it."""
        state = self.state
        if (
            state.phase is not JobPhase.OVER
            and not state.lifecycle.restarting
            and not state.lifecycle.finishing
            and not (state.waiting or state.checkpoints.last)
        ):
            state.warm_up_spares()

    def _worker_exited(self, event: WorkerExited, now_s: float) -> None:
        state = self.state
        worker = state.members.workers.get(event.worker)
        if worker is None:
            return
        if not worker.alive:
            if worker.status is None:  # a status that its agent held for later delivery
                worker.status, worker.phase = event.status, event.phase
            return
        if not event.gone and (state.lifecycle.finishing or not worker.active):
            return
        worker.step, worker.phase = max(worker.step, event.step), event.phase
        worker.machine_error = event.machine_error
        worker.oom_killed = event.oom_killed
        advance_published(state, event.worker, event.published)
        text, evidence_s = describe_status(event.status, event.oom_killed), event.first_evidence_s
        process_lost(state, worker, event.status, text, now_s, "death", evidence_s, gone=event.gone)

    # ---- shutdown --------------------------------------------------------------------------------

    def _worker_finished(self, event: WorkerFinished, now_s: float) -> None:
        state = self.state
        if not state.is_member(event.worker) or state.newest is None:
            return
        worker = state.members.workers[event.worker]
        worker.finished, worker.step = True, max(worker.step, event.step)
        if not state.lifecycle.finishing:
            begin_finish(state, event, now_s)

    def _persist_failed(self, event: PersistFailed) -> None:
        if not self.state.ledger_lost:
            self.state.ledger_lost = True
            self.state.log(
                f"cannot write the ledger ({event.reason}): training continues, and entries wait in memory",
                "error",
            )
