"""The controller's mutable state, with basic operations that update it and queue actions.

Events are applied in `keepstep.core.job` and decisions are made in `keepstep.core.job.decisions`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from itertools import count
from typing import Any, Literal

from keepstep.core.actions import (
    Action,
    Announce,
    EndJob,
    ExcludeMachine,
    KillWorker,
    LiftExclusion,
    Log,
    Persist,
    RecordProgress,
    Release,
    StandBy,
    StartWorker,
)
from keepstep.core.causes import EndCause
from keepstep.core.events.lifecycle import API_STOP
from keepstep.core.launch import MODEL_AWARE, TRANSPARENT
from keepstep.core.policy.engine import PolicyEngine
from keepstep.core.ranks import changed_ranks
from keepstep.core.replicas.table import ReplicaTable
from keepstep.core.state.attempts import (
    ExceptionRetries,
    FailedGenerations,
    NanReports,
    StallHistory,
    StorageOutage,
)
from keepstep.core.state.checkpoints import NOTE as CHECKPOINT_NOTE
from keepstep.core.state.checkpoints import CheckpointState
from keepstep.core.state.incident import (
    ITEM_NOTE,
    MAX_REPEATED_ITEMS,
    REHEARSAL,
    RESIZE,
    SUSPICION,
    Incident,
    Victim,
)
from keepstep.core.state.job_config import JobConfig
from keepstep.core.state.launch import STEPS_UNKNOWN, TRANSPARENT_SETUP_STEPS
from keepstep.core.state.lifecycle import FINISHED, FinishState, JobPhase, Lifecycle, PendingExit
from keepstep.core.state.membership import Membership, Worker, WorkerStage
from keepstep.core.state.nodes import AgentConnectionState, NodeDirectory, NodeHealth, NodeState
from keepstep.core.state.protection.mirrors import Mirrors
from keepstep.core.state.protection.ranks import ProtectionState
from keepstep.core.state.protection.rehearsal import (
    Rehearsal,
    RehearsalStage,
    describe_rehearsal,
    judge_rehearsal,
)
from keepstep.core.state.protection.script_restarts import ScriptRestarts
from keepstep.core.state.protection.verification import Verification
from keepstep.core.state.recovery import ProgressState, RecoveryState, Restarts
from keepstep.core.state.rereading import Rereadings
from keepstep.core.state.resizing import ResizeState
from keepstep.core.state.scheduling.backfill import BackfillQueue
from keepstep.core.state.scheduling.exclusions import Exclusions, machine_of
from keepstep.core.state.scheduling.gpus import GpuUse
from keepstep.core.state.scheduling.migrations import Migrations
from keepstep.core.state.scheduling.node_groups import NodeGroups
from keepstep.core.state.scheduling.preemptions import Preemptions
from keepstep.core.state.scheduling.spares import EarlyWarmUps, SparePool
from keepstep.core.state.suspicions import Suspicions
from keepstep.core.types import Generation
from keepstep.exit_codes import EXIT_UNPROTECTED


@dataclass(slots=True)
class RankIndex:
    """Tracks the most recently queried rank assignment. It relies on workers never changing nodes."""

    _ranks: tuple[int | None, ...] = ()
    _nodes: list[str] = field(default_factory=list)  # by rank; "" if unknown
    _rank_index: Counter[str] = field(default_factory=Counter)
    _hosts: dict[int, str] = field(default_factory=dict)

    def nodes_of(self, ranks: tuple[int, ...], workers: Mapping[int, Worker]) -> set[str]:
        """Return the nodes of the workers in `ranks`."""
        self._update(ranks, workers)
        return self._rank_index.keys() - {""}

    def hosts_of(self, ranks: tuple[int, ...], workers: Mapping[int, Worker]) -> Mapping[int, str]:
        """Return `Announce.hosts` for the workers in `ranks`. Later changes leave the result alone."""
        self._update(ranks, workers)
        return self._hosts

    def _update(self, ranks: tuple[int, ...], workers: Mapping[int, Worker]) -> None:
        if ranks is self._ranks:
            return
        if len(ranks) != len(self._ranks):  # the world size differs
            self._ranks, self._nodes = (None,) * len(ranks), [""] * len(ranks)
            self._rank_index = Counter({"": len(ranks)})
            self._hosts = {}
        changed = changed_ranks(self._ranks, ranks)
        for rank in changed:
            worker = workers.get(ranks[rank])
            self._rank_index[self._nodes[rank]] -= 1
            if not self._rank_index[self._nodes[rank]]:
                del self._rank_index[self._nodes[rank]]
            self._nodes[rank] = "" if worker is None else worker.node
            self._rank_index[self._nodes[rank]] += 1
        self._ranks = ranks
        self._hosts = dict(self._hosts)
        for rank in {*changed, *(rank + 1 for rank in changed)} - {len(ranks)}:
            if rank == 0 or self._nodes[rank] != self._nodes[rank - 1]:
                self._hosts[rank] = self._nodes[rank]
            else:
                self._hosts.pop(rank, None)


@dataclass(slots=True, kw_only=True)
class Waiting:
    """Something that the job is waiting for. It is logged again at `next_log_s` and times out at `until_s`."""

    what: str
    since_s: float
    next_log_s: float
    until_s: float | None
    logged_s: float = 0.0


@dataclass(slots=True, kw_only=True)
class BroadcastState:
    """What agents were last sent (`known`), and when to send them changes (`due_s`)."""

    known: Announce | None = None
    next_s: float = 0.0  # earliest next broadcast, except for a new generation
    due_s: float | None = None
    swept_step: int = 0  # of the last `SweepMirrors`
    next_sweep_s: float = 0.0

    def forget(self) -> None:
        self.known = None
        self.due_s = None


@dataclass(slots=True, kw_only=True)
class _QueryCache:
    """Results of the queries of `JobState`, each paired with the key for which it was computed."""

    member_ranks: tuple[Generation | None, dict[int, int]] = (None, {})
    gone: tuple[object, list[int]] = (None, [])
    member_nodes: tuple[object, set[str]] = (None, set())
    spares: tuple[object, list[Worker]] = (None, [])
    replica_sets: tuple[int, dict[str, list[int]]] = (-1, {})
    rank_index: RankIndex = field(default_factory=RankIndex)


@dataclass(slots=True, kw_only=True)
class JobState:
    """The controller's state, in parts that each belong to one feature of `keepstep.core.job`.

    Any feature may read any part. To change a part of another feature, it calls a method. A new field belongs in
    the part of its feature.
    """

    # Records that all features share. `actions` collects the output of the current step.
    config: JobConfig
    actions: list[Action] = field(default_factory=list)
    lifecycle: Lifecycle = field(default_factory=Lifecycle)
    members: Membership = field(default_factory=Membership)
    generations: list[Generation] = field(default_factory=list)
    all_members: set[int] = field(default_factory=set)  # members of any generation so far
    incident: Incident | None = None
    incident_count: int = 0
    ledger_lost: bool = False

    # Training and recovery
    progress: ProgressState = field(default_factory=ProgressState)
    recovery: RecoveryState = field(default_factory=RecoveryState)
    restarts: Restarts = field(default_factory=Restarts)
    script_restarts: ScriptRestarts = field(default_factory=ScriptRestarts)
    failed_generations: FailedGenerations = field(default_factory=FailedGenerations)
    exception_retries: ExceptionRetries = field(default_factory=ExceptionRetries)
    nan_reports: NanReports = field(default_factory=NanReports)
    rehearsal: Rehearsal | None = None
    canceled_rehearsal_steps: dict[int, int] = field(default_factory=dict)  # the latest, by worker
    rereadings: Rereadings = field(default_factory=Rereadings)
    stalls: StallHistory = field(default_factory=StallHistory)
    suspicions: Suspicions = field(default_factory=Suspicions)
    outage: StorageOutage | None = None
    observed: dict[int, int] = field(default_factory=dict)  # observe mode: suspect -> step when reported
    waiting: Waiting | None = None
    finish: FinishState = field(default_factory=FinishState)

    # Nodes
    nodes: dict[str, NodeState] = field(default_factory=dict)
    node_health: NodeHealth = field(default_factory=NodeHealth)
    peer_directory: NodeDirectory = field(default_factory=NodeDirectory)
    broadcast: BroadcastState = field(default_factory=BroadcastState)
    policy: PolicyEngine = field(init=False)
    policy_quarantined: set[tuple[str, int]] = field(default_factory=set)  # slots quarantined by the policy

    # Copies of the ranks' state
    protection: ProtectionState = field(init=False)
    mirrors: Mirrors = field(default_factory=Mirrors)
    verification: Verification = field(default_factory=Verification)
    checkpoints: CheckpointState = field(default_factory=CheckpointState)

    # Scheduling
    spare_pool: SparePool = field(default_factory=SparePool)
    early_warm_ups: EarlyWarmUps = field(default_factory=EarlyWarmUps)
    moves: Migrations = field(default_factory=Migrations)
    exclusions: Exclusions = field(default_factory=Exclusions)
    node_groups: NodeGroups = field(default_factory=NodeGroups)
    gpus: GpuUse = field(default_factory=GpuUse)
    fill: BackfillQueue = field(default_factory=BackfillQueue)  # backfill jobs
    preemptions: Preemptions = field(default_factory=Preemptions)
    resize: ResizeState = field(default_factory=ResizeState)

    _cache: _QueryCache = field(default_factory=_QueryCache)

    def __post_init__(self) -> None:
        self.members.ranks_per_node = self.config.ranks_per_node
        self.policy = PolicyEngine(self.config.policy)
        self.protection = ProtectionState(replicas=ReplicaTable(self.config.world_size))

    # ---- queries ---------------------------------------------------------------------------------

    @property
    def phase(self) -> JobPhase:
        return self.lifecycle.phase

    @property
    def newest(self) -> Generation | None:
        return self.generations[-1] if self.generations else None

    @property
    def transparent(self) -> bool:
        return self.members.launch.mode == TRANSPARENT

    @property
    def start_step(self) -> int:
        """The step of the checkpoint that the ranks last started from, or 0."""
        return self.generations[-1].start_step if self.generations else 0

    @property
    def has_checkpoint(self) -> bool:
        """Whether the job has saved a checkpoint, or has started from one."""
        return bool(self.checkpoints.saved_step or self.start_step)

    @property
    def setup_steps(self) -> int:
        """The published steps from which a lost rank is replaced."""
        return self.start_step + (TRANSPARENT_SETUP_STEPS if self.transparent else self.config.setup_steps)

    @property
    def awaits_first_commit(self) -> bool:
        """Whether the job has started, and nothing shows yet that Keepstep can see its steps."""
        has_steps = self.progress.has_committed or self.resize.trained_size or self.has_checkpoint
        return bool(self.members.launch.mode and self.generations) and not has_steps

    @property
    def is_trying_size(self) -> bool:
        """Whether the job has trained with another world size, and has yet to get past its setup with this one."""
        return self.resize.trained_size not in (0, self.config.world_size)

    def committed_steps(self) -> int:
        """Return the most steps that a member is known to have committed, which `published` lags behind."""
        workers = self.members.workers
        return max(
            [
                self.progress.published,
                *(workers[number].step for number in self.member_ranks if number in workers),
            ]
        )

    def why_unverified(self) -> str | None:
        """Return why a recovery that began now would be unverified, or None."""
        if not self.transparent:
            return None
        return self.verification.why_unverified(
            self.config.world_size, drills_on=self.config.drill_interval_s > 0
        )

    def has_proven_failure(self) -> bool:
        """Return whether an exit or an error is being handled. Those that follow a mere suspicion prove nothing."""
        pending = self.suspicions.pending
        if pending is not None and pending.has_interrupted:
            return pending.follows_failure
        if self.incident is not None and SUSPICION in self.incident.evidence:
            return False
        is_unplanned = self.incident is not None and self.incident.cause not in (
            "migration",
            RESIZE,
            REHEARSAL,
        )
        return is_unplanned or self.recovery.failure_report is not None

    def is_member(self, worker: int) -> bool:
        """Return whether the worker belongs to the generation in effect."""
        return not self.lifecycle.restarting and worker in self.member_ranks

    @property
    def member_ranks(self) -> dict[int, int]:
        """Map of each member of the newest generation to the rank that it runs or, as a donor, holds."""
        newest = self.newest
        if self._cache.member_ranks[0] is not newest:
            found = {} if newest is None else dict(zip(newest.ranks, count(), strict=False))
            if newest is not None:
                retired = self.moves.retired
                found.update({donor: rank for donor, rank in newest.donors.items() if donor not in retired})
            self._cache.member_ranks = (newest, found)
        return self._cache.member_ranks[1]

    def invalidate_members(self) -> None:
        """Clear the cached membership after a donor has retired. The generation still lists it."""
        self._cache.member_ranks = (None, {})
        self._cache.gone = (None, [])

    def note_gpu_use(self) -> None:
        """Record that the ranks use GPUs, which decides where they and their copies are placed."""
        self.protection.uses_gpus = True
        if self.config.replace_unit == "auto" and not self.members.whole_nodes:
            self.members.keep_nodes_whole()

    def forget_shards(self) -> None:
        """Clear the known shards and their mirrors when all ranks restart."""
        self.mirrors = Mirrors(
            locality=self.mirrors.locality.after_restart(self.config.world_size),
            sharing=self.mirrors.sharing.after_restart(),
        )
        self.protection.shards.clear()
        self.protection.replicas = ReplicaTable(self.config.world_size)
        # This cache is keyed by the number of shards, which may be the same again.
        self._cache.replica_sets = (-1, {})

    def gone(self) -> list[int]:
        """Return the members of the newest generation that have exited or are being killed."""
        if self.lifecycle.restarting or self.newest is None:
            return []
        key = (self.members.inactive_version, self.newest.number)
        if self._cache.gone[0] != key:
            inactive = self.members.inactive_among(self.member_ranks.keys())
            self._cache.gone = (key, sorted(inactive, key=self.member_ranks.__getitem__))
        return self._cache.gone[1]

    def rank_of(self, worker: int) -> int | None:
        return self.member_ranks.get(worker)

    def spares(self) -> list[Worker]:
        """Return the idle workers that can take a rank, best first. Former members are excluded."""
        avoided = frozenset(self.node_health.suspected | self.moves.draining.keys())
        key = (self.members.version, len(self.generations), avoided, self.fill.version)
        if self._cache.spares[0] != key:
            self._cache.spares = (key, self._spares_among(self.members.idle()))
        return self._cache.spares[1]

    def backfill_blocked_spares(self) -> list[Worker]:
        """Return the idle workers that would be available if a backfill job were not using their slots."""
        return self._spares_among(self.members.idle(), blocked=True) if self.fill.by_slot else []

    def _spares_among(self, idle: Iterable[Worker], *, blocked: bool = False) -> list[Worker]:
        """Select the spares whose slots a backfill job does or does not use: hot before warm, then oldest first."""
        occupied, avoided = self.fill.by_slot, self.node_health.suspected | self.moves.draining.keys()
        found = [
            one
            for one in idle
            if one.number not in self.all_members
            and one.node not in avoided
            and ((one.node, one.slot) in occupied) == blocked
        ]
        return sorted(found, key=lambda worker: (worker.readiness != "hot", worker.number))

    def reserves(self) -> list[Worker]:
        """Return the idle workers that can take a rank now or after a backfill job is evicted."""
        return [*self.spares(), *self.backfill_blocked_spares()]

    def claimed_spares(self) -> dict[int, int]:
        """Map each migration's target, and each spare that warms up early, to the rank that it is meant for."""
        early = self.early_warm_ups.by_rank
        return self.moves.targets() | {warm_up.spare: rank for rank, warm_up in early.items()}

    def suspects(self) -> list[NodeState]:
        """Return the nodes whose agents are disconnected or missing heartbeats."""
        return [self.nodes[name] for name in sorted(self.node_health.suspected)]

    def free_slots(self) -> list[tuple[str, int]]:
        """Return the slots on which a worker can start, excluding suspect and draining nodes."""
        free, avoided = self.members.free_slots(), self.node_health.suspected | self.moves.draining.keys()
        return [slot for slot in free if slot[0] not in avoided] if avoided else free

    def impairment(self, node: str) -> tuple[bool, float]:
        """Return a sort key that puts nodes with a healthy network first, and then those that lose least."""
        return node in self.node_health.impaired, self.node_health.impaired.get(node, 0.0)

    def healthiest_first(self, slots: list[tuple[str, int]], now_s: float) -> list[tuple[str, int]]:
        """Move the slots behind a bad link to the end, and before them those on which workers keep failing."""
        if self.node_groups.avoided_until_s:
            slots = sorted(slots, key=lambda slot: self.node_groups.avoids(slot, now_s))
        return (
            sorted(slots, key=lambda slot: self.impairment(slot[0])) if self.node_health.impaired else slots
        )

    def link(self, node: NodeState, link: AgentConnectionState) -> None:
        """Set the connection state of a node's agent."""
        node.link = link
        (self.node_health.suspected.add if node.suspect else self.node_health.suspected.discard)(node.name)
        self.peer_directory.changed(node)

    def machine_of(self, node: str) -> str:
        """Return the scheduler's name of a node."""
        for preemption in self.preemptions.all.values():
            if preemption.node == node and preemption.machine:
                return preemption.machine
        return machine_of(node)

    def has_workers(self, node: str) -> bool:
        return bool(self.members.of_node(node))

    def has_members(self, node: str) -> bool:
        """Return whether a rank runs on this node."""
        return any(self.is_member(worker.number) for worker in self.members.of_node(node))

    def member_nodes(self) -> set[str]:
        """Return the nodes that run ranks."""
        newest, retired, workers = self.newest, self.moves.retired, self.members.workers
        if newest is None:
            return set()
        if self._cache.member_nodes[0] != (key := (newest.number, len(retired))):
            donors = [workers.get(donor) for donor in newest.donors if donor not in retired]
            nodes = self._cache.rank_index.nodes_of(newest.ranks, workers)
            self._cache.member_nodes = (key, nodes.union(donor.node for donor in donors if donor is not None))
        return self._cache.member_nodes[1]

    def rank_hosts(self) -> Mapping[int, str]:
        """Return `Announce.hosts` for the newest generation. A vacant rank keeps its last node."""
        return self._cache.rank_index.hosts_of(self.generations[-1].ranks, self.members.workers)

    def node_of_rank(self, rank: int) -> str:
        """Return the node that runs a rank, or "" if the rank is vacant."""
        newest = self.newest
        worker = self.members.workers.get(newest.ranks[rank]) if newest is not None else None
        return worker.node if worker is not None and worker.active else ""

    def replicas_of(self, rank: int) -> list[int]:
        """Return the other ranks that are known to hold the same shard."""
        shard = self.protection.shards.get(rank)
        return [] if shard is None else [one for one in self.ranks_with_shard(shard) if one != rank]

    def ranks_with_shard(self, shard: str) -> list[int]:
        """Return the replica set of a known shard."""
        if self._cache.replica_sets[0] != len(self.protection.shards):
            groups: dict[str, list[int]] = {}
            for one, identity in sorted(self.protection.shards.items()):
                groups.setdefault(identity, []).append(one)
            self._cache.replica_sets = (len(self.protection.shards), groups)
        return self._cache.replica_sets[1][shard]

    def name(self, worker: int) -> str:
        """Format a worker for messages: "rank 2: worker 7" or "spare worker 9"."""
        rank = self.rank_of(worker) if self.is_member(worker) else None
        return f"spare worker {worker}" if rank is None else f"rank {rank}: worker {worker}"

    # ---- operations ------------------------------------------------------------------------------

    def log(self, text: str, level: str = "info", *, brief: str | None = None) -> None:
        self.actions.append(Log(text=text, level=level, brief=brief))

    def persist(self, kind: str, body: Mapping[str, Any]) -> None:
        self.actions.append(Persist(kind=kind, body=body))

    def add_generation(self, generation: Generation) -> None:
        """Put a new or a restored generation into effect. A fresh one voids what is known of earlier ranks."""
        self.generations.append(generation)
        self.progress.generation_started()
        self.recovery.generation_started()
        self.stop_waiting()
        self.members.launch.idle_until_s = None
        self.resize.short_since_s = None
        self.moves.pending = self.moves.pending and generation.planned
        self.node_groups.generation_started(fresh=generation.fresh)
        if generation.fresh:
            self.lifecycle.start_running()
            self.gpus.ranks_started(generation.ranks)
            self.progress.restart_from(generation.start_step)
            self.forget_shards()
            self.protection.forget_comparisons()
            self.failed_generations = FailedGenerations()
            self.verification = self.verification.after_restart()

    def forget_generations(self) -> None:
        """Return to the state before the first generation. None may follow, or its number would be used twice."""
        self.generations.clear()
        self.invalidate_members()
        self.lifecycle.restart()
        self.checkpoints.loading = set()
        self.recovery.dismiss_report()
        self.stop_waiting()
        self.broadcast.forget()

    def lift_policy_quarantine(self, places: Collection[tuple[str, int]]) -> None:
        """Use slots again that the policy has quarantined."""
        self.members.quarantined.difference_update(places)
        self.policy_quarantined.difference_update(places)

    def exclude(self, node: str, reason: str, *, manual: bool = False) -> None:
        """Have later runs and other jobs avoid a node's machine. Injected faults say nothing about it."""
        config = self.config
        if config.exclusions_dir and not config.observe and (manual or not config.is_test):
            self.actions.append(ExcludeMachine(machine=self.machine_of(node), reason=reason, manual=manual))

    def lift_exclusion(self, node: str) -> None:
        if self.config.exclusions_dir:
            self.actions.append(LiftExclusion(machine=self.machine_of(node)))

    def stop_waiting(self) -> None:
        self.waiting = None

    def end_setup(self) -> None:
        """Replace lost ranks from now on, instead of restarting all. A restarted controller must know that."""
        assert self.newest is not None
        if not self.progress.setup_over:
            self.progress.setup_over = True
            self.resize.trained_size = self.config.world_size
            self.persist("note", {"about": "setup_over", "generation": self.newest.number})

    def set_world_size(self, size: int) -> None:
        """Start later workers with this size, and forget what is known by rank. All ranks must restart."""
        self.config = replace(self.config, world_size=size)
        self.resize.first_worker = self.members.next_number
        self.resize.short_since_s = self.resize.larger = self.resize.save = None
        self.forget_shards()
        self.mirrors.locality.end_comparison()  # the size changes the step time too
        self.verification.unrestorable, self.verification.cached = {}, {}
        self.moves.by_rank = {}
        self.moves.pending = False
        self.members.launch.ranks = {}
        self.members.launch.restart_count += bool(self.generations)
        self.restarts.start_failures = 0
        self.recovery.same_failures.clear()

    def note_checkpoint(self, event: str, **facts: Any) -> None:
        """Persist and count a save, a resume or a rollback."""
        note = {"about": CHECKPOINT_NOTE, "event": event, **facts}
        self.checkpoints.totals.add(note)
        self.persist("note", note)

    def set_rehearsal_stage(self, stage: RehearsalStage, detail: str) -> None:
        """Persist and log the next stage or the result of the latest rehearsal."""
        assert self.rehearsal is not None
        self.rehearsal.stage = stage
        self.rehearsal.detail = detail
        body = self.rehearsal.body()
        self.verification.record_rehearsal(body)
        self.persist("note", {"about": REHEARSAL, **body})
        is_expected = stage.is_active or stage is RehearsalStage.AGREED
        self.log(describe_rehearsal(body), "info" if is_expected else "warning")

    def cancel_rehearsal(self, why: str) -> None:
        """Cancel a rehearsal that has not restarted the ranks, without telling them."""
        if self.rehearsal is not None and self.rehearsal.stage.can_be_canceled:
            self.set_rehearsal_stage(RehearsalStage.CANCELED, why)

    def start_worker(self, node: str, slot: int, reason: str) -> int:
        """Start one worker and return its number."""
        return self.start_workers([(node, slot)], reason)[0]

    def start_workers(self, places: Sequence[tuple[str, int]], reason: str) -> list[int]:
        """Start workers and return their numbers, which are persisted first, in one write, so none is reused."""
        started = [self.members.start(node, slot) for node, slot in places]
        for new in started:
            self.persist(
                "note", {"about": "worker", "worker": new.number, "node": new.node, "slot": new.slot}
            )
        for new in started:
            launch, bootstrap = self.members.launch, self._bootstrap(new.number)
            is_rank = bootstrap == "restart" or (bootstrap == "rank" and new.number in launch.ranks)
            finds_saves = is_rank and self.config.restarts_resuming_script
            is_checked = finds_saves and self.script_restarts.is_checking
            self.actions.append(
                StartWorker(
                    worker=new.number,
                    node=new.node,
                    slot=new.slot,
                    reason=reason,
                    rank=None if bootstrap == "restart" else launch.ranks.get(new.number),
                    master_addr=launch.master_addr,
                    restart_count=launch.restart_count,
                    bootstrap=bootstrap,
                    finds_saves=finds_saves,
                    must_load=self.script_restarts.saves if is_checked else None,
                    world_size=self.config.world_size if self.config.min_nodes else 0,
                )
            )
        return [new.number for new in started]

    def _bootstrap(self, worker: int) -> Literal["", "rank", "restart", "spare", "contained", "unprotected"]:
        launch = self.members.launch
        if launch.runs_only_script:
            return "unprotected"
        if not self.config.transparent or launch.mode == MODEL_AWARE:
            is_model_aware = self.config.expects_init or launch.mode == MODEL_AWARE
            is_first_start = worker in launch.ranks and not self.checkpoints.found
            return "contained" if is_model_aware and not is_first_start else ""
        if not self.transparent or (worker in launch.ranks and not self.checkpoints.found):
            return "rank"
        return "restart" if self.lifecycle.restarting else "spare"

    def kill(
        self,
        number: int,
        reason: str,
        grace_s: float = 0.0,
        signal: str = "SIGTERM",
        *,
        is_hung: bool = False,
    ) -> None:
        worker = self.members.workers[number]
        if worker.alive:
            worker.stage = WorkerStage.ENDING
            self.actions.append(
                KillWorker(worker=number, reason=reason, grace_s=grace_s, signal=signal, is_hung=is_hung)
            )

    def release(self, workers: tuple[int, ...], *, abort: bool = True) -> None:
        for number in workers:
            self.members.workers[number].released = True
        self.actions.append(Release(workers=workers, abort=abort))

    def warm_up_spares(self) -> None:
        """Tell the spares to warm up that have not been told yet."""
        if not self.spare_pool.stays_warm and (idle := self.members.not_warming()):
            for worker in self._spares_among(idle):
                self.stand_by(worker)

    def stand_by(self, worker: Worker) -> None:
        """Tell an idle spare to warm up, as a rank other than 0 if there is one."""
        if worker.warm_up_requested or self.spare_pool.stays_warm:
            return
        self.members.set_warm_up_requested(worker, True)
        others = max(1, self.config.world_size - 1)
        rank = 0 if self.config.world_size == 1 else 1 + worker.number % others
        self.actions.append(StandBy(worker=worker.number, rehearse_rank=rank))

    def _last_step_s(self) -> float | None:
        """Return when the last step was published, or None if this controller has not seen that."""
        timer = self.moves.step_timer
        is_inherited = self.progress.published_before is not None and not timer.intervals_s
        return None if timer.last is None or is_inherited else timer.last[1]

    def open_incident(
        self, cause: str, reason: str, now_s: float, first_evidence_s: float | None, victim: Victim | None
    ) -> Incident:
        """Open an incident, or add the victim to the one that is already open."""
        if self.incident is None:
            self.incident_count += 1
            self.restarts.forget_start_failures()  # what has kept spares from starting may have passed
            evidence_s = now_s if first_evidence_s is None else min(first_evidence_s, now_s)
            self.incident = Incident(
                number=self.incident_count,
                cause=cause,
                reason=reason,
                opened_s=now_s,
                first_evidence_s=evidence_s,
                unverified=self.why_unverified() or "",
                last_step_s=self._last_step_s(),
            )
            kind = "incident"
        else:
            kind = "incident_phase"
        incident = self.incident
        known_victims = len(incident.victims)
        if victim is not None:
            incident.add_victim(victim, ran_rank=not self._is_pending_target(victim))
        if victim is not None and known_victims and incident.victims[known_victims:] == [victim]:
            self.persist_incident_item("victims", asdict(victim), len(incident.victims))
        else:
            self.persist(kind, incident.body())
        return incident

    def persist_incident_item(self, key: str, item: object, length: int) -> None:
        """Persist that `item` was appended to the list `key` of the open incident's body, which now has this `length`.

        Every rank may be added in turn, so repeating a long list each time would take quadratic space.
        """
        assert self.incident is not None
        if length <= MAX_REPEATED_ITEMS:
            self.persist("incident_phase", self.incident.body())
        else:
            self.persist("note", {"about": ITEM_NOTE, "key": key, "item": item})

    def _is_pending_target(self, victim: Victim) -> bool:
        """Return whether the victim is the target of a pending switch, whose source still runs the rank."""
        newest = self.newest
        return (
            self.moves.pending
            and newest is not None
            and victim.worker in newest.ranks
            and victim.rank in newest.donors.values()
        )

    def close_incident(
        self, now_s: float, resolution: str | None = None, *, job_succeeded: bool = False
    ) -> Incident | None:
        """Close the open incident. One that ends the job is charged with the steps that no checkpoint holds."""
        incident, self.incident = self.incident, None
        if incident is not None:
            if resolution in ("unresolved", "unprotected") and not job_succeeded:
                incident.steps_lost = self._unsaved_steps(max(incident.steps_lost, incident.reached_step))
            # A model-aware script is expected to train in `run.steps()`, until it has been reported.
            may_have_trained = self.awaits_first_commit and (
                self.transparent or self.protection.no_commit_reason
            )
            if may_have_trained and resolution != "restarted_in_setup" and not incident.steps_lost:
                incident.evidence[STEPS_UNKNOWN] = True
            elif self.generations and STEPS_UNKNOWN in incident.evidence:
                incident.evidence[STEPS_UNKNOWN] = False  # it was a long setup after all
            incident.close(now_s, resolution)
            if self.transparent:
                incident.judge_comparisons()
            body = incident.body()
            self.persist("incident_closed", body)
            self.recovery.measured.learn(body)
            self.recovery.incident_closed(incident)
            if REHEARSAL in incident.evidence:
                is_stopping = self.lifecycle.stopping is not None
                self.set_rehearsal_stage(*judge_rehearsal(incident, is_stopping=is_stopping))
        self.failed_generations = FailedGenerations()
        return incident

    def _unsaved_steps(self, reached: int = 0) -> int:
        """Return the steps that the job loses if it ends now. It may have `reached` a later step before."""
        checkpoints = self.checkpoints
        is_damaged = (checkpoints.totals.newest or {}).get("name") in checkpoints.rejected
        kept = 0 if is_damaged else max(checkpoints.saved_step, self.start_step)
        return max(0, max(reached, checkpoints.reached, self.committed_steps()) - kept)

    def record_end(self, exit_code: int, by: str, now_s: float) -> None:
        """Tell the next run in the checkpoint directory how this one ended."""
        checkpoints = self.checkpoints
        if checkpoints.node and checkpoints.loading is None:
            # A script may end normally on a stop signal.
            finished = self.lifecycle.finishing and not self.lifecycle.stopping
            steps, how = (
                (self.finish.final_step, "finished") if finished else (self.committed_steps(), "ended")
            )
            # Libraries such as Hydra turn every exception into exit code 1.
            ended_by = by if by == "stop" or (by == "exit" and exit_code != 1) else None
            progress = checkpoints.progress(self.config.job, steps, how, now_s, ended_by)
            self.actions.append(RecordProgress(node=checkpoints.node, progress=progress))

    def end_or_resize(self, exit_code: int, reason: str, now_s: float, *, by: str = "") -> None:
        """Like `end`, for a failure that a new world size may have caused. `job.shutdown` then tries another."""
        if not self.is_trying_size:
            self.end(exit_code, reason, now_s, by=by)
        elif self.lifecycle.ending is None:
            self.lifecycle.begin_ending(PendingExit(exit_code=exit_code, reason=reason, until_s=now_s, by=by))

    def end(
        self,
        exit_code: int,
        reason: str,
        now_s: float,
        *,
        by: str = "",
        signal: str = "",
        cause: EndCause | None = None,
        save_failed: bool = False,
    ) -> None:
        """End the job immediately.

        `by` is "script" (script error), "exit" (an exit code without other evidence), "usage" (usage error), "stop"
        or "keepstep". `signal` names what requested a stop, and `save_failed` says that the save before it has
        failed. Readers of the ledger take the cause from these and from `cause`, never from `reason`.
        """
        if self.lifecycle.over is not None:
            return
        self.close_incident(
            now_s, None if self.lifecycle.finishing else "unresolved", job_succeeded=exit_code == 0
        )
        self.cancel_rehearsal("the job is ending")
        steps = max(self.progress.published, self.finish.final_step)
        self.record_end(exit_code, by, now_s)
        unprotected = steps < max(self.setup_steps, 1) and not self.start_step
        if exit_code == 0 and self.config.require_protection and unprotected:
            exit_code, by = EXIT_UNPROTECTED, "usage"
            reason = f"--require-protection is set, and the job was never protected: {reason}"
        body = {"exit_code": exit_code, "reason": reason, "steps": steps, "by": by, "cause": cause}
        if save_failed:
            body["save_failed"] = True
        # Without --checkpoint-dir, a script that is stopped has usually saved its own state.
        is_planned = self.config.checkpoints is None and by == "stop"
        unsaved_steps = (
            0 if not exit_code or is_planned or self.lifecycle.finishing else self._unsaved_steps()
        )
        if unsaved_steps:
            body["unsaved_steps"] = unsaved_steps
        elif self.protection.no_commit_reason and not is_planned:
            body[STEPS_UNKNOWN] = True
        self.persist("end", body | ({"signal": signal} if signal else {}))
        level = "warning" if by == "stop" and not save_failed else "error"
        if exit_code == 0 or signal == API_STOP:
            level = "info"
        self.log(reason, "debug" if reason == FINISHED else level)  # the launcher's last line says so
        self.conclude(EndJob(exit_code=exit_code, reason=reason), unsaved_steps)

    def conclude(self, result: EndJob, unsaved_steps: int = 0) -> None:
        """Carry out an end that the ledger has recorded."""
        self.lifecycle.end(result, unsaved_steps)
        self.actions.append(result)
