"""Resolve and cross-check the options of `keepstep run`, `controller` and `agent`."""

from __future__ import annotations

import re
import secrets
import signal
import socket
import time
from collections.abc import Mapping, MutableMapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

from keepstep.agent.metrics_listener import MetricsAddress
from keepstep.agent.workers.environment import launcher_variables
from keepstep.config.addresses import MASTER_PORT, Endpoint, is_loopback, parse_endpoint
from keepstep.config.auth import Credentials, missing_token_error, resolve_controller, resolve_credentials
from keepstep.config.failover_state import FailoverState
from keepstep.config.gpu_count import sharing_variables
from keepstep.config.health import DEFAULT_SOURCES, SourceOptions, resolve_sources
from keepstep.config.network import NetworkOptions, resolve_network
from keepstep.config.node_rank import find_node_rank
from keepstep.config.policy_file import read_policy
from keepstep.config.script_check import check_script
from keepstep.config.settings import (
    DEFAULT_SIGNALS,
    FAILURE_GRACE_S,
    SETTINGS,
    SIGNAL_GRACE_S,
    STOP_SIGNALS,
    failover_settings,
    resolve,
)
from keepstep.config.telemetry import Telemetry, resolve_metrics, resolve_telemetry
from keepstep.config.torchrun_flags import exported, ranks_filter
from keepstep.core.checkpoints.types import CheckpointSpec
from keepstep.core.launch import Launch
from keepstep.core.origin import SUBMIT_KUBERNETES, SUBMIT_SLURM, JobOrigin
from keepstep.core.policy.rules import Policy
from keepstep.core.text import counted
from keepstep.core.worker.settings import WorkerSettings
from keepstep.errors import UsageError
from keepstep.ledger.rundir import DEFAULT_PARENT
from keepstep.ledger.urls import require_path
from keepstep.platforms.scheduler_variables import SCHEDULER_VARIABLE, SchedulerVariables, of_launcher
from keepstep.wire.messages import ISOLATION_TIMEOUT_S

LOOPBACK = "127.0.0.1"
_CHECKPOINT_DETAILS = ("checkpoint_every", "checkpoint_keep", "checkpoint_timeout", "resume_with_changes")


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeOptions:
    """The options of this machine's agent.

    Attributes:
        name: The node name, or None to derive it from the address. The host name is not used, because
            cloned images share it and one machine may run two agents.
        advertise: The address given by the user, or None for the one that routes to the controller.
    """

    name: str | None
    slots: int
    labels: Mapping[str, str]
    advertise: str | None
    peer_port: int
    run_dir: Path | None
    stop_grace_s: float
    join_timeout_s: float
    isolation_timeout_s: float | None
    controller_timeout_s: float = ISOLATION_TIMEOUT_S
    drain_grace_s: float | None  # None: scaled with the workload
    drain_signal: signal.Signals
    shown_slots: frozenset[int] | None = None
    metrics: MetricsAddress | None = None
    sources: SourceOptions = DEFAULT_SOURCES
    signal_grace_s: float = SIGNAL_GRACE_S
    signals: tuple[signal.Signals, ...] = DEFAULT_SIGNALS
    numa_binding: str | None = None
    may_share_gpus: bool = False
    net_address: str | None = None  # None: the networks of the controller and the job
    net_traffic_class: int | None = None
    net_port: int = 0
    mirror_memory_bytes: int = 0
    drained_exit_code: int = 0
    unranked: bool = False  # a launcher without a node rank; several may share one address
    trust: Credentials


@dataclass(frozen=True, slots=True, kw_only=True)
class RunOptions(WorkerSettings):
    """The validated options of `keepstep run` and `keepstep controller`.

    Attributes:
        world_size, nnodes: The largest, if the job has a range of nodes.
        min_nodes: The lower end of that range; 0 if the size is fixed.
        job_named: Whether the user chose the job name.
        endpoint: Where nodes reach the controller; None for a single-node job.
        bind: Where the controller listens.
        node: The options of the local agent; None if only the controller runs.
        failover_state: The failover state, if this controller replaces a failed one.
    """

    script: str
    args: tuple[str, ...]
    launch: Launch
    world_size: int
    nnodes: int
    min_nodes: int = 0
    node_rank: int
    ranks_per_node: int
    spares: int
    replace_unit: Literal["auto", "rank", "node"]
    job: str
    job_named: bool
    run_dir: Path
    endpoint: Endpoint | None
    bind: Endpoint
    spare_timeout_s: float | None
    spare_check_s: float
    spare_memory_bytes: int
    fill_grace_s: float
    slurm_borrow: str | None
    slurm_partition: str
    stop_grace_s: float
    max_restarts: int | None
    takeover_s: float
    policy: Policy
    exclusions_dir: Path | None = None
    preload: str
    tee: str
    redirects: str
    trust: Credentials
    telemetry: Telemetry
    node: NodeOptions | None
    network: NetworkOptions | None = None  # None: the fleet monitor is off
    failover_state: FailoverState | None = None
    origin: JobOrigin = field(default_factory=JobOrigin)
    transparent: bool
    require_protection: bool
    signals: tuple[signal.Signals, ...]
    failover_settings: Mapping[str, str]  # inherited by a replacement controller
    env: Mapping[str, str] = field(default_factory=dict)  # exported to every worker
    rank_inferred: bool = False  # --node-rank was not given
    reusable_name: bool = False  # the run directory is named after --rdzv-id, which torchrun lets jobs reuse
    inferred_flags: tuple[str, ...] = ()  # what a restart outside the Slurm step must add to the command

    @property
    def workers_may_outlive(self) -> bool:
        """Whether workers may outlive this process, so that another controller can resume the job."""
        return self.node is None or self.endpoint is not None

    @property
    def joins(self) -> bool:
        """Whether the controller runs on another node."""
        return self.node_rank > 0


def resolve_run_options(
    given: Mapping[str, str | None],
    *,
    script: str | None,
    args: tuple[str, ...],
    launch: Launch,
    both: bool,
    environ: MutableMapping[str, str],
    directory: Path,
    controller_only: bool = False,
) -> RunOptions:
    """Resolve and validate the options. Raises UsageError for the first problem."""
    settings = resolve(given, environ, directory, given.get("config"))
    command = "controller" if controller_only else "run"
    if both:
        raise UsageError("--module and --no-python are mutually exclusive")
    if not script:
        raise UsageError(f"no script given: keepstep {command} [OPTIONS] SCRIPT [ARGS]...")
    if not controller_only:  # a controller's machine need not have the script
        check_script(script, launch)
    nnodes, per_node, spares = settings["nnodes"].most, settings["nproc_per_node"], settings["spares"]
    min_nodes = settings["nnodes"].least if settings["nnodes"].least < nnodes else 0
    if min_nodes and settings["mode"] == "observe":
        raise UsageError(
            f"--nnodes {settings['nnodes']} cannot be used with --mode observe, which never changes a job"
        )
    endpoint, known_rank = (None, 0) if controller_only else _rendezvous(settings, given, nnodes, environ)
    node_rank = 1 if known_rank is None else known_rank
    bind = settings["bind"] or endpoint or Endpoint(LOOPBACK, settings["controller_port"])
    trust = resolve_credentials(given, settings, environ)
    if (
        trust.token is None
        and (nnodes > 1 or not _is_local(bind))
        and not (controller_only and _is_local(bind))
    ):
        raise missing_token_error("a job on several nodes" if nnodes > 1 else f"a listener on {bind.host}")
    node = None
    if not controller_only:
        sources = resolve_sources(settings)
        node = _node(settings, given, trust, sources, alone=endpoint is None, node_rank=known_rank)
    # torchrun accepts any text as an id, while a job's name is part of file names.
    rdzv_id = re.sub(r"^\.|[^A-Za-z0-9_.-]", "-", (given.get("rdzv_id") or "")[-64:])
    job = settings["job"] or rdzv_id or make_job_name(script)
    named = bool(settings["job"] or rdzv_id)
    run_dir = settings["log_dir"] or directory / _runs_parent(environ) / job
    if node is not None and node_rank > 0 and (named or settings["log_dir"] is not None):
        node = replace(node, run_dir=run_dir)
    checkpoints = _checkpoints(settings, given, directory)
    inherited = {**settings, "shutdown_timeout": _grace_s(settings, SIGNAL_GRACE_S)}
    if checkpoints is None:
        inherited |= dict.fromkeys(_CHECKPOINT_DETAILS)
    else:
        inherited["checkpoint_dir"] = checkpoints.directory
    exclusions_dir = settings["exclusions_dir"] and (directory / settings["exclusions_dir"]).absolute()
    inherited["exclusions_dir"] = exclusions_dir
    scheduler = scheduler_variables(command, settings, environ)
    sharing = {}
    if node is not None and node.may_share_gpus:
        sharing = sharing_variables(node.slots, environ, is_alone=endpoint is None)
    return RunOptions(
        script=script,
        args=args,
        launch=launch,
        world_size=nnodes * per_node,
        nnodes=nnodes,
        min_nodes=min_nodes,
        node_rank=node_rank,
        ranks_per_node=per_node,
        spares=spares,
        replace_unit=settings["replace_unit"],
        job=job,
        job_named=named,
        run_dir=run_dir,
        endpoint=endpoint,
        bind=bind,
        spare_timeout_s=settings["spare_timeout"],
        spare_check_s=settings["spare_check"],
        spare_memory_bytes=settings["spare_memory"],
        fill_grace_s=settings["fill_grace"],
        slurm_borrow=settings["slurm_borrow"],
        slurm_partition=settings["slurm_partition"] or "",
        stop_grace_s=_grace_s(settings, SIGNAL_GRACE_S),
        max_restarts=settings["max_restarts"],
        transparent=not settings["no_transparent"],
        require_protection=settings["require_protection"],
        takeover_s=settings["takeover_timeout"],
        policy=Policy() if settings["policy"] is None else read_policy(settings["policy"]),
        exclusions_dir=exclusions_dir,
        preload=settings["preload"],
        tee=settings["tee"],
        redirects=settings["redirects"],
        trust=trust,
        telemetry=resolve_telemetry(settings, environ),
        node=node,
        network=resolve_network(settings) if node_rank == 0 else None,  # only node 0 needs the topology file
        failover_settings=failover_settings(inherited),
        signals=settings["signals_to_handle"],
        env=launcher_variables(environ)
        | sharing
        | ({SCHEDULER_VARIABLE: scheduler.encode()} if scheduler.shared or scheduler.strides else {})
        | exported(
            given,
            job=job,
            max_restarts=settings["max_restarts"],
            signals=settings["signals_to_handle"],
            controller_port=bind.port,
        ),
        checkpoints=checkpoints,
        origin=_origin(command, given, scheduler),
        **{setting.worker_field: settings[setting.key] for setting in SETTINGS if setting.worker_field},
        rank_inferred=settings["node_rank"] is None,
        reusable_name=bool(rdzv_id) and not (settings["job"] or settings["log_dir"]),
    )


def scheduler_variables(
    command: str, settings: Mapping[str, Any], environ: Mapping[str, str]
) -> SchedulerVariables:
    """Return the scheduler's variables for the job of `keepstep COMMAND`. Raises UsageError."""
    if command == "controller":
        # It may run in another allocation than the ranks, so it knows only what `keepstep submit` tells it.
        return SchedulerVariables.decode(environ.get(SCHEDULER_VARIABLE))
    return of_launcher(environ, nnodes=settings["nnodes"].most, has_spares=settings["spares"] > 0)


def _origin(command: str, given: Mapping[str, str | None], scheduler: SchedulerVariables) -> JobOrigin:
    if "kubernetes_pods" in given:
        return JobOrigin(command=SUBMIT_KUBERNETES)
    job = scheduler.shared.get("SLURM_JOB_ID", "")
    if not job.isdecimal():
        return JobOrigin(command=command)
    restarts = scheduler.shared.get("SLURM_RESTART_COUNT", "")
    return JobOrigin(
        # A controller gets Slurm's variables only from `keepstep submit slurm`.
        command=SUBMIT_SLURM if command == "controller" else command,
        slurm_job=job,
        slurm_restarts=int(restarts) if restarts.isdecimal() else 0,
    )


def _runs_parent(environ: Mapping[str, str]) -> Path:
    return Path(require_path(environ.get("PET_LOG_DIR", ""), "PET_LOG_DIR") or DEFAULT_PARENT)


def _checkpoints(
    settings: Mapping[str, Any], given: Mapping[str, str | None], directory: Path
) -> CheckpointSpec | None:
    if settings["checkpoint_dir"] is None:
        for key in _CHECKPOINT_DETAILS:
            if given.get(key) is not None:
                raise UsageError(f"--{key.replace('_', '-')} is set but --checkpoint-dir is missing")
        return None
    if settings["mode"] == "observe":
        raise UsageError("--checkpoint-dir cannot be used with --mode observe, which never changes a job")
    stop_signals = {*STOP_SIGNALS, *settings["signals_to_handle"]}
    return CheckpointSpec(
        directory=str(directory / settings["checkpoint_dir"]),
        run=secrets.token_hex(3),
        every_s=settings["checkpoint_every"].seconds,
        every_steps=settings["checkpoint_every"].steps,
        keep=settings["checkpoint_keep"],
        timeout_s=settings["checkpoint_timeout"],
        apply_changes=settings["resume_with_changes"],
        signals=tuple(sorted(number.name for number in stop_signals)),
    )


def _grace_s(settings: Mapping[str, Any], default_s: float) -> float:
    return default_s if settings["shutdown_timeout"] is None else float(settings["shutdown_timeout"])


def _rendezvous(
    settings: Mapping[str, Any], given: Mapping[str, str | None], nnodes: int, environ: Mapping[str, str]
) -> tuple[Endpoint | None, int | None]:
    """Return the rendezvous endpoint and this node's rank. torchrun's static flags are accepted too."""
    endpoint, node_rank = settings["rdzv_endpoint"], settings["node_rank"]
    spare = settings["spare_node"] or (node_rank or 0) >= nnodes
    if nnodes == 1 and not spare:
        return settings["bind"], 0  # with --bind, other nodes can still join as spares
    if endpoint is None and given.get("master_addr") is not None:
        port = given.get("master_port") or str(MASTER_PORT)
        try:
            endpoint = parse_endpoint(f"{format_host(given['master_addr'] or '')}:{port}")
        except ValueError as error:
            raise UsageError(f"--master-addr and --master-port {error}") from None
    if endpoint is None:
        raise UsageError(
            f"--nnodes {settings['nnodes']} needs --rdzv-endpoint HOST:PORT: the address of node 0, the same on every node"
        )
    if endpoint.port == 0:
        raise UsageError("--rdzv-endpoint needs a fixed port, not 0")
    if node_rank is None and not settings["spare_node"]:
        node_rank = find_node_rank(
            endpoint, max(2, settings["nnodes"].least), environ, binds=settings["bind"] is not None
        )
    if node_rank == 0 and settings["spare_node"]:
        raise UsageError("node 0 must run ranks: use --spare-node on other nodes only")
    return endpoint, node_rank


def _node(
    settings: Mapping[str, Any],
    given: Mapping[str, str | None],
    trust: Credentials,
    sources: SourceOptions,
    *,
    alone: bool,
    node_rank: int | None,
) -> NodeOptions:
    per_node, spares = settings["nproc_per_node"], settings["spares"]
    slots = settings["slots"]
    if slots is None:
        slots = per_node + spares if alone else per_node
    spare = settings["spare_node"] or (node_rank or 0) >= settings["nnodes"].most
    if alone and per_node + spares > slots:
        raise UsageError(
            f"{counted(per_node, 'rank')} and {counted(spares, 'spare')} need {per_node + spares} "
            f"slots, but --slots is {slots}"
        )
    if not spare and per_node > slots:
        raise UsageError(f"{per_node} ranks per node need {per_node} slots, but --slots is {slots}")
    own = {} if alone else {"host": short_host()}
    if not alone and node_rank is not None:
        own["node_rank"] = str(node_rank)
    if spare:
        own["keepstep"] = "spare"
    return NodeOptions(
        name=settings["node"] or (None if node_rank is None else f"node{node_rank}"),
        unranked=node_rank is None,
        slots=slots,
        labels={**own, **settings["labels"]},
        advertise=settings["advertise"] or given.get("local_addr"),
        run_dir=None,
        may_share_gpus=settings["share_gpus"],
        shown_slots=ranks_filter(given.get("local_ranks_filter")),
        sources=sources,
        trust=trust,
        **_common_node_fields(settings),
    )


def resolve_agent_options(
    given: Mapping[str, str | None], *, environ: MutableMapping[str, str], directory: Path
) -> tuple[NodeOptions, Endpoint]:
    """Resolve and validate the options of `keepstep agent`. Raises UsageError for the first problem."""
    settings = resolve(given, environ, directory, given.get("config"))
    if not given.get("join"):
        raise UsageError("--join is required: keepstep agent --join HOST:PORT [OPTIONS]")
    endpoint, trust = resolve_controller(given, settings, environ)
    sources = resolve_sources(settings)
    host = short_host()
    labels = {"host": host, **({"keepstep": "spare"} if settings["spare_node"] else {}), **settings["labels"]}
    node = NodeOptions(
        name=settings["node"],
        slots=settings["slots"] or 1,
        labels=labels,
        advertise=settings["advertise"],
        run_dir=settings["log_dir"],
        sources=sources,
        trust=trust,
        **_common_node_fields(settings),
    )
    return node, endpoint


def _common_node_fields(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `NodeOptions` fields that `keepstep run` and `keepstep agent` resolve in the same way."""
    return {
        "peer_port": settings["peer_port"],
        "mirror_memory_bytes": settings["mirror_memory"],
        "stop_grace_s": _grace_s(settings, FAILURE_GRACE_S),
        "signal_grace_s": _grace_s(settings, SIGNAL_GRACE_S),
        "signals": settings["signals_to_handle"],
        "numa_binding": settings["numa_binding"],
        "net_address": settings["net_address"],
        "net_traffic_class": settings["net_traffic_class"],
        "net_port": settings["net_port"],
        "join_timeout_s": settings["join_timeout"],
        "isolation_timeout_s": settings["isolation_timeout"],
        "drain_grace_s": settings["drain_grace"],
        "drain_signal": settings["drain_signal"],
        "metrics": resolve_metrics(settings),
    }


def short_host() -> str:
    """Return the host name as a label value. It is informational only."""
    name = "".join(c if c.isascii() and (c.isalnum() or c in "-_.") else "-" for c in socket.gethostname())
    return name[:64] or "unknown"


def format_host(host: str) -> str:
    """Put brackets around an IPv6 address."""
    return f"[{host}]" if ":" in host and not host.startswith("[") else host


def _is_local(bind: Endpoint) -> bool:
    return is_loopback(bind.host) or bind.host == "localhost"


def make_job_name(script: str) -> str:
    """Return a unique job name that sorts by time, such as train-20261130-221500-3f2a."""
    stem = (
        "".join(c if c.isascii() and c.isalnum() else "-" for c in Path(script).stem).strip("-")[:32] or "job"
    )
    return f"{stem}-{time.strftime('%Y%m%d-%H%M%S')}-{secrets.token_hex(2)}"
