"""The immutable configuration of a job."""

from __future__ import annotations

from dataclasses import dataclass, field

from keepstep.core.checkpoints.types import CheckpointSpec
from keepstep.core.detection.heartbeats import PROBE_TIMEOUT_S
from keepstep.core.origin import ADD_NODE_ADVICE, JobOrigin
from keepstep.core.policy.rules import Policy
from keepstep.core.worker.settings import WORKER_DEFAULTS


@dataclass(frozen=True, slots=True, kw_only=True)
class JobConfig:
    """Limits and timeouts of one job. Raises ValueError, naming the field, for an invalid value.

    Attributes:
        world_size: The current number of ranks. See `JobState.set_world_size`.
        max_restarts: Workers that may be started for lack of a spare, including restarts of all ranks,
            between periods of healthy training. See `restarts`.
        default_restart_budget: The user set no limit, so only crash loops are bounded.
        launcher_forbids_restarts: A wrapped launcher was given `--max-restarts 0`. That leaves the budget alone.
        expects_init: The script is known to call `keepstep.init()`. Otherwise spares start after a rank calls
            it.
        transparent: Workers are started with the hooks of transparent mode, until they choose a mode.
        not_transparent_because: Why they are not, for a script that is not known to call `keepstep.init()`.
        retries_nan: Whether `--on-nan retry` is set.
        require_protection: End the job if it is not protected.
        is_test: Keepstep injects faults, so that none of the job's failures count.
        drill_interval_s: Interval between drills in transparent mode; 0 turns them off.
        setup_timeout_s: How long a script may take to reach its first steps, in a rank, a replacement or a drill.
        spare_timeout_s: How long a vacant rank waits for a worker before the job exits with code 75.
        spare_timeout_is_set: The user has chosen it, so it also limits the wait for a shard's last copy.
        report_grace_s: How long to wait for a worker death that would explain a failure report.
        gather_s: How long to collect deaths into one generation.
        refill_delay_s: Delay between resuming training and starting new spares.
        agent_wait_s: How long an agent may take to reconnect, for example after a controller restart.
        finish_grace_s: Delay between the first rank finishing and releasing the others.
        setup_steps: Published steps after which a failure replaces one rank instead of restarting all.
        spare_check_s: Interval between an idle spare's self-tests; 0 runs only the initial one.
        spare_check_timeout_s: Time limit of a self-test.
        min_link_bytes_per_s: Minimum bandwidth of a spare's node.
        spare_memory_bytes: Memory limit of a hot spare; 0 means no limit.
        observe: Log decisions without acting on them.
        nodes: Nodes that must join before the job starts, not counting spare-only nodes.
        min_nodes: The job may shrink to this many nodes, and `nodes` is its maximum; 0: the size is fixed.
        resize_wait_s: How long such a job waits for nodes before it changes its size.
        ranks_per_node: Initial ranks on each node, whose other slots hold spares; 0 uses all slots.
        domains: Labels that define failure domains, outermost first.
        replace_unit: "rank", "node" to move all ranks of a node together, or "auto" (see `scheduling.node_groups`).
        node_grace_s: Delay between an unexplained failure report and declaring a disconnected node lost.
        node_stalled_s: How long a recovery waits for replaceable ranks whose agent is gone.
        suspect_hold_s: How long a failure report is held while a suspect node is investigated.
        probe_timeout_s: Connection timeout for probing a node.
        probe_slack_s: Additional time allowed for the probe's result to arrive.
        switch_timeout_s: How long a planned switch may wait for its step before it is forced.
        scale_switch_timeout: Extend that timeout for long steps and large state.
        stall_timeout_s: How long a GPU or a survivor's interpreter may stand still; None scales with the step time.
        collective_timeout_s: The user's limit for a collective that all its members have entered.
        hang_timeout_s: As in `HangConfig`.
        can_preempt: Machines can be preempted from a scheduler.
        nodes_are_replaced: A scheduler adds a node for a quarantined one, so a rank waits instead of reusing it.
        origin: How the job was started.
        add_node_advice: How this job gets another node, as a clause for messages.
        exclusions_dir: The record of excluded machines; empty if the job keeps none.
        redundancy: Which ranks are mirrored: "mirror" (all), "off", "auto" or "local" (see `protection.mirrors`).
        policy: The health policy.
        checkpoints: None if the job saves no checkpoints.
        signal_gather_s: How long a stop signal to some ranks waits for the others to receive one too.
    """

    world_size: int
    spares: int = 0
    job: str = ""
    max_restarts: int = 3
    default_restart_budget: bool = False
    launcher_forbids_restarts: bool = False
    expects_init: bool = True
    transparent: bool = False
    not_transparent_because: str | None = None
    retries_nan: bool = False
    require_protection: bool = False
    is_test: bool = False
    drill_interval_s: float = WORKER_DEFAULTS.drill_interval_s
    setup_timeout_s: float = 3600.0
    spare_timeout_s: float = 600.0
    spare_timeout_is_set: bool = False
    report_grace_s: float = 0.15
    gather_s: float = 0.01
    refill_delay_s: float = 0.5
    wait_log_interval_s: float = 30.0
    stop_grace_s: float = 10.0
    exit_wait_s: float = 10.0
    idle_grace_s: float = 10.0
    agent_wait_s: float = 30.0
    finish_grace_s: float = 1.0
    setup_steps: int = 2
    same_failure_limit: int = 3
    start_failure_limit: int = 3
    same_map_limit: int = 10
    spare_check_s: float = 3600.0
    spare_check_timeout_s: float = 60.0
    min_link_bytes_per_s: int = 10_000_000
    spare_memory_bytes: int = 0
    observe: bool = False
    nodes: int = 1
    min_nodes: int = 0
    resize_wait_s: float = 30.0
    ranks_per_node: int = 0
    domains: tuple[str, ...] = ("zone", "rack")
    replace_unit: str = "auto"
    node_grace_s: float = 0.3
    node_stalled_s: float = 3.0
    suspect_hold_s: float = 0.8
    probe_timeout_s: float = PROBE_TIMEOUT_S
    probe_slack_s: float = 0.2
    switch_timeout_s: float = 60.0
    scale_switch_timeout: bool = True
    members_timeout_s: float | None = None
    stall_timeout_s: float | None = None
    collective_timeout_s: float | None = None
    hang_timeout_s: float | None = None
    can_preempt: bool = False
    nodes_are_replaced: bool = False
    origin: JobOrigin = field(default_factory=JobOrigin)
    add_node_advice: str = ADD_NODE_ADVICE
    exclusions_dir: str = ""
    redundancy: str = WORKER_DEFAULTS.redundancy
    policy: Policy = field(default_factory=Policy)
    checkpoints: CheckpointSpec | None = None
    signal_gather_s: float = 2.0

    def size_range(self) -> list[int] | None:
        """Return the smallest and the largest world size, or None if the size is fixed."""
        return (
            [nodes * self.ranks_per_node for nodes in (self.min_nodes, self.nodes)]
            if self.min_nodes
            else None
        )

    @property
    def restarts_resuming_script(self) -> bool:
        """Whether an unprotected script restarts by default, if it is known to load its own checkpoint."""
        return self.default_restart_budget and not (self.observe or self.launcher_forbids_restarts)

    def __post_init__(self) -> None:
        at_least = {
            "world_size": 1,
            "nodes": 1,
            "ranks_per_node": 0,
            "spares": 0,
            "spare_memory_bytes": 0,
            "max_restarts": 0,
            "setup_steps": 0,
            "same_failure_limit": 1,
            "start_failure_limit": 1,
            "same_map_limit": 1,
        }
        for name, minimum in at_least.items():
            if getattr(self, name) < minimum:
                raise ValueError(f"{name} must be at least {minimum}, not {getattr(self, name)}")
        for name in (
            "drill_interval_s",
            "setup_timeout_s",
            "spare_timeout_s",
            "resize_wait_s",
            "report_grace_s",
            "gather_s",
            "refill_delay_s",
            "wait_log_interval_s",
            "stop_grace_s",
            "exit_wait_s",
            "idle_grace_s",
            "agent_wait_s",
            "finish_grace_s",
            "node_grace_s",
            "node_stalled_s",
            "suspect_hold_s",
            "probe_timeout_s",
            "probe_slack_s",
            "switch_timeout_s",
            "spare_check_s",
            "spare_check_timeout_s",
        ):
            if not 0 <= getattr(self, name) < float("inf"):
                raise ValueError(f"{name} must be a finite number of seconds, not {getattr(self, name)}")
        if self.min_nodes and not (0 < self.min_nodes < self.nodes and self.ranks_per_node):
            raise ValueError(f"min_nodes must be below nodes, with ranks_per_node set, not {self.min_nodes}")
        if self.replace_unit not in ("auto", "rank", "node"):
            raise ValueError(f"replace_unit must be auto, rank or node, not {self.replace_unit!r}")
        if self.redundancy not in ("auto", "local", "mirror", "off"):
            raise ValueError(f"redundancy must be auto, local, mirror or off, not {self.redundancy!r}")
        if self.wait_log_interval_s == 0:
            raise ValueError("wait_log_interval_s must be above 0")
