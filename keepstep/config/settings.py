"""The settings of `keepstep run`, `controller` and `agent`.

`SETTINGS` is the only definition of each setting. Flags, help pages, environment variables, file keys, the
failover state and the restart command are derived from it. A flag overrides the environment, which
overrides the file, which overrides the default.
"""

from __future__ import annotations

import signal
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import Any

from keepstep.config import parsers
from keepstep.config.addresses import parse_bind
from keepstep.config.parsers import MAX_RANKS, SOURCES
from keepstep.config.settings_file import read_settings_file
from keepstep.core.timeouts import DRAIN
from keepstep.core.worker.settings import WORKER_DEFAULTS
from keepstep.errors import UsageError
from keepstep.ledger.urls import require_path

CONFIG_VARIABLE = "KEEPSTEP_CONFIG"
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)  # always handled
DEFAULT_SIGNALS = (*STOP_SIGNALS, signal.SIGUSR1, signal.SIGUSR2)
# Defaults of --shutdown-timeout. After a failure, ranks blocked in a collective have nothing to wait for.
SIGNAL_GRACE_S, FAILURE_GRACE_S = 30.0, 5.0

RUN_ONLY = ("run",)
JOB_COMMANDS = ("run", "controller")
NODE_COMMANDS = ("run", "agent")
ALL_COMMANDS = ("run", "controller", "agent")


class Group(Enum):
    """The headings under which flags are listed, in order."""

    JOB = "General"
    SPARES = "Spares"
    RECOVERY = "Recovery"
    CHECKPOINTS = "Checkpoints"
    CLUSTER = "Cluster"
    SECURITY = "Security"
    LOGGING = "Logging"
    MONITORING = "Monitoring"
    SHUTDOWN = "Shutdown"
    TORCHRUN = "torchrun compatibility"


@dataclass(frozen=True, slots=True, kw_only=True)
class Flag:
    """A command-line flag.

    Attributes:
        name: The long flag without its leading dashes.
        group: The heading under which it is listed.
        commands: The commands that accept it.
        description: The help text, without the default. A flag without one is hidden.
        metavar: The placeholder for its value, which gives the unit. Empty for a switch.
        short: The one-letter spelling, such as "-t".
        default_text: The default, written as a user would give it.
        unset: What applies when the flag is omitted and has no `default_text`, in words.
    """

    name: str
    group: Group
    commands: tuple[str, ...]
    description: str = ""
    metavar: str = ""
    short: str = ""
    default_text: str = ""
    unset: str = ""

    @property
    def key(self) -> str:
        return self.name.replace("-", "_")

    @property
    def default_help(self) -> str:
        """The default as shown to users; empty if there is none."""
        return self.default_text or self.unset


@dataclass(frozen=True, slots=True, kw_only=True)
class Setting(Flag):
    """A flag that can also be set by an environment variable or in the `[run]` table of the settings file.

    Attributes:
        parse: Converts text to the value. Raises ValueError.
        is_list: Whether the text is comma-separated, so that the file may give an array or a table instead.
        unset_value: The value when the setting is omitted and has no `default_text`.
        torchrun: Whether torchrun's PET_ variable is read when the KEEPSTEP_ variable is not set.
        fallback: Another torchrun variable, read last.
        failover: Whether a controller that replaces a failed one inherits the value.
        format: Converts the value back to text for the failover state, or to None to omit it.
        worker_field: The field of `WorkerSettings` that takes the value to every worker, and holds its default.
    """

    parse: parsers.Parse
    is_list: bool = False
    unset_value: Any = None
    torchrun: bool = False
    fallback: str = ""
    failover: bool = False
    format: Callable[[Any], str | None] = str
    worker_field: str = ""

    @property
    def default(self) -> Any:
        return self.parse(self.default_text) if self.default_text else self.unset_value

    @property
    def variable(self) -> str:
        return f"KEEPSTEP_{self.key.upper()}"

    def from_environment(self, environ: Mapping[str, str]) -> tuple[str | None, str]:
        """Return the setting's text (None if it is not set) and the name of the variable that was read."""
        if self.torchrun and self.variable not in environ:
            for foreign in (f"PET_{self.key.upper()}", self.fallback):
                if foreign and environ.get(foreign):
                    return environ[foreign], foreign
        return environ.get(self.variable), self.variable

    def value_of(self, given: Any) -> Any:
        """Convert text, or a TOML value of any type, to the setting's value. Raises ValueError."""
        if not isinstance(given, list | dict):
            return self.parse(str(given))
        if not self.is_list:
            self.parse(str(given))  # most parsers explain what they expect
            raise ValueError("must be a single value, not an array or a table")
        items = [f"{key}={one}" for key, one in given.items()] if isinstance(given, dict) else given
        return self.parse(",".join(map(str, items)))


def _switch(enabled: bool) -> str | None:
    return "yes" if enabled else None


SETTINGS = (
    Setting(
        name="nproc-per-node",
        group=Group.JOB,
        commands=JOB_COMMANDS,
        parse=parsers.ranks_per_node,
        metavar="N",
        default_text="1",
        description="Ranks per node: a number, cpu (one per core), gpu (one per GPU) or auto (gpu if "
        "there are GPUs, otherwise cpu).",
        torchrun=True,
        failover=True,
    ),
    Setting(
        name="nnodes",
        group=Group.JOB,
        commands=JOB_COMMANDS,
        parse=parsers.nodes,
        metavar="N",
        default_text="1",
        description="Number of nodes that run ranks, or MIN:MAX to shrink and grow with the available nodes.",
        torchrun=True,
        failover=True,
    ),
    Setting(
        name="mode",
        group=Group.JOB,
        commands=JOB_COMMANDS,
        parse=parsers.one_of("run", "observe"),
        metavar="MODE",
        default_text=WORKER_DEFAULTS.mode,
        description="Either run, or observe to log recovery decisions without acting on them. This does "
        "not select transparent or model-aware mode: a script is model-aware if it calls keepstep.init().",
        failover=True,
        worker_field="mode",
    ),
    Setting(
        name="preload",
        group=Group.JOB,
        commands=JOB_COMMANDS,
        parse=parsers.modules,
        is_list=True,
        metavar="MODULES",
        unset="none",
        description="Comma-separated Python modules that each node imports once, before it forks its "
        "workers.",
        unset_value="",
        failover=True,
    ),
    Setting(
        name="slots",
        group=Group.JOB,
        commands=NODE_COMMANDS,
        parse=parsers.integer(1, 2 * MAX_RANKS),
        metavar="N",
        unset="ranks + spares on one node, ranks per node on several, 1 for keepstep agent",
        description="Maximum number of workers (ranks and spares) on this node.",
    ),
    Setting(
        name="numa-binding",
        group=Group.JOB,
        commands=NODE_COMMANDS,
        parse=parsers.one_of("node", "socket", "exclusive", "core-complex"),
        metavar="MODE",
        unset="none",
        description="Bind each worker to CPUs near its GPU: node, socket, exclusive or core-complex.",
        torchrun=True,
    ),
    Setting(
        name="share-gpus",
        group=Group.JOB,
        commands=RUN_ONLY,
        parse=parsers.yes_or_no,
        default_text="no",
        description="Let ranks and spares share the GPUs if there are too few, to try a script. Each then has "
        "LOCAL_RANK=0.",
    ),
    Setting(
        name="spares",
        group=Group.SPARES,
        commands=JOB_COMMANDS,
        parse=parsers.integer(0, MAX_RANKS),
        metavar="N",
        default_text="0",
        description="Number of idle workers kept ready to replace a failed rank.",
        failover=True,
    ),
    Setting(
        name="spare-node",
        group=Group.SPARES,
        commands=NODE_COMMANDS,
        parse=parsers.yes_or_no,
        default_text="no",
        description="Use this node's slots for spares only.",
    ),
    Setting(
        name="spare-timeout",
        group=Group.SPARES,
        commands=JOB_COMMANDS,
        parse=parsers.duration,
        metavar="DURATION",
        unset="10min",
        description="How long a failed rank waits for a replacement worker before the job exits.",
        failover=True,
    ),
    Setting(
        name="spare-check",
        group=Group.SPARES,
        commands=JOB_COMMANDS,
        parse=parsers.duration,
        metavar="DURATION",
        default_text="1h",
        description="Interval between self-tests of an idle spare; 0 tests it only at startup.",
        failover=True,
    ),
    Setting(
        name="spare-memory",
        group=Group.SPARES,
        commands=JOB_COMMANDS,
        parse=parsers.size,
        metavar="SIZE",
        default_text="0",
        description="Memory that a hot spare may hold, such as 8GiB. Spares that need more stay warm; 0 "
        "means no limit.",
        failover=True,
    ),
    Setting(
        name="fill-grace",
        group=Group.SPARES,
        commands=JOB_COMMANDS,
        parse=parsers.duration,
        metavar="DURATION",
        default_text="5s",
        description="Time between SIGTERM and SIGKILL when a backfill job is evicted from its slot.",
        failover=True,
    ),
    Setting(
        name="slurm-borrow",
        group=Group.SPARES,
        commands=JOB_COMMANDS,
        parse=parsers.partition,
        metavar="NAME",
        unset="none",
        description="Slurm partition whose jobs are preempted and requeued when a rank has no spare.",
        failover=True,
    ),
    Setting(
        name="slurm-partition",
        group=Group.SPARES,
        commands=JOB_COMMANDS,
        parse=parsers.partition,
        metavar="NAME",
        unset="Slurm's default partition",
        description="Slurm partition in which agents start on the nodes freed by --slurm-borrow.",
        failover=True,
    ),
    Setting(
        name="replace-unit",
        group=Group.RECOVERY,
        commands=JOB_COMMANDS,
        parse=parsers.one_of("auto", "rank", "node"),
        metavar="UNIT",
        default_text="auto",
        description="What to replace after a failure: rank, node (all ranks of the node), or auto, which keeps a "
        "node's ranks together if they use GPUs.",
        failover=True,
    ),
    Setting(
        name="no-transparent",
        group=Group.RECOVERY,
        commands=JOB_COMMANDS,
        parse=parsers.yes_or_no,
        default_text="no",
        description="Run a script that does not call keepstep.init() unprotected, as torchrun would.",
        failover=True,
        format=_switch,
    ),
    Setting(
        name="require-protection",
        group=Group.RECOVERY,
        commands=JOB_COMMANDS,
        parse=parsers.yes_or_no,
        default_text="no",
        description="End the job with an error if it is not protected, instead of continuing to train.",
        failover=True,
        format=_switch,
    ),
    Setting(
        name="on-nan",
        group=Group.RECOVERY,
        commands=JOB_COMMANDS,
        parse=parsers.one_of("warn", "retry"),
        metavar="ACTION",
        default_text=WORKER_DEFAULTS.on_nan,
        description="What to do about NaN: warn (report NaN weights and train on), or in transparent mode retry "
        "(repeat a step with NaN gradients once, and stop if they recur).",
        failover=True,
        worker_field="on_nan",
    ),
    Setting(
        name="drill-interval",
        group=Group.RECOVERY,
        commands=JOB_COMMANDS,
        parse=parsers.duration,
        metavar="DURATION",
        default_text=f"{WORKER_DEFAULTS.drill_interval_s / 3600:g}h",
        description="Least time between the drills that verify recovery in transparent mode; 0 turns drills off, "
        "which leaves recoveries unverified.",
        failover=True,
        worker_field="drill_interval_s",
    ),
    Setting(
        name="max-restarts",
        group=Group.RECOVERY,
        commands=JOB_COMMANDS,
        parse=parsers.integer(0),
        metavar="N",
        unset="only crash loops are limited",
        description="Maximum number of workers started because no spare was available. It also lets "
        "all ranks of an unmodified script restart after a failure that cannot be recovered, from step 0 if "
        "there is no checkpoint. Without it, an unprotected script restarts only if it loads its own newest one.",
        torchrun=True,
        failover=True,
    ),
    Setting(
        name="hang-timeout",
        group=Group.RECOVERY,
        commands=JOB_COMMANDS,
        parse=parsers.duration,
        metavar="DURATION",
        unset="the process group's timeout, or 10min in model-aware mode",
        description="Replace a worker that is idle this long while other ranks wait for it, such as 90s "
        "or 30min; 0 disables this.",
        failover=True,
        worker_field="hang_timeout_s",
    ),
    Setting(
        name="timeouts",
        group=Group.RECOVERY,
        commands=JOB_COMMANDS,
        parse=parsers.timeouts,
        is_list=True,
        metavar="LIST",
        unset="scaled with step time and state size",
        description="Fixed timeouts for recovery and migration, such as members=30min,switch=300.",
        unset_value={},
        failover=True,
        worker_field="timeouts",
        format=lambda timeouts: ",".join(f"{name}={value}" for name, value in timeouts.items()) or None,
    ),
    Setting(
        name="redundancy",
        group=Group.RECOVERY,
        commands=JOB_COMMANDS,
        parse=parsers.one_of("auto", "local", "mirror", "off"),
        metavar="MODE",
        default_text=WORKER_DEFAULTS.redundancy,
        description="Which ranks are mirrored into host memory: mirror (all), off, auto (those whose state "
        "has no replica on another node, if memory allows), or local (the same ranks, each on its own node, "
        "which needs no network but does not cover a lost host). Replicas that share NVLink share one mirror. "
        "With checkpoints, auto makes mirrors local while the network delays the steps, and gives up a shared "
        "one that adds over 2%.",
        failover=True,
        worker_field="redundancy",
    ),
    Setting(
        name="state-transport",
        group=Group.RECOVERY,
        commands=JOB_COMMANDS,
        parse=parsers.one_of("auto", "nccl", "tcp"),
        metavar="NAME",
        default_text=WORKER_DEFAULTS.state_transport,
        description="How GPU state is copied: nccl, tcp, or auto (nccl unless TLS is on).",
        failover=True,
        worker_field="state_transport",
    ),
    Setting(
        name="replica-check-steps",
        group=Group.RECOVERY,
        commands=JOB_COMMANDS,
        parse=parsers.integer(0, 1000),
        metavar="N",
        default_text=str(WORKER_DEFAULTS.replica_check_steps),
        description="Compare all replicated state between ranks within this many steps; 0 disables the "
        "periodic comparison.",
        failover=True,
        worker_field="replica_check_steps",
    ),
    Setting(
        name="record-limit",
        group=Group.RECOVERY,
        commands=JOB_COMMANDS,
        parse=parsers.record_size,
        metavar="SIZE",
        default_text=f"{WORKER_DEFAULTS.record_bytes >> 20}MiB",
        description="Largest per-rank state record stored inline, from 4KiB to 8MiB. Larger state is "
        "stored in chunks.",
        failover=True,
        worker_field="record_bytes",
    ),
    Setting(
        name="record-ack",
        group=Group.RECOVERY,
        commands=JOB_COMMANDS,
        parse=parsers.duration,
        metavar="DURATION",
        default_text=f"{WORKER_DEFAULTS.record_ack_s:g}s",
        description="How long the commit barrier waits for the backup node to acknowledge per-rank state.",
        failover=True,
        worker_field="record_ack_s",
    ),
    Setting(
        name="checkpoint-dir",
        group=Group.CHECKPOINTS,
        commands=JOB_COMMANDS,
        parse=parsers.folder,
        metavar="DIR",
        unset="no checkpoints",
        description="Save checkpoints in this directory, which all nodes share, and resume from the newest one.",
        failover=True,
    ),
    Setting(
        name="checkpoint-every",
        group=Group.CHECKPOINTS,
        commands=JOB_COMMANDS,
        parse=parsers.checkpoint_interval,
        metavar="INTERVAL",
        default_text="30min",
        description="Interval between checkpoints: a duration, a step count such as 500steps, or auto (from the "
        "measured cost of a save and the failure rate).",
        failover=True,
    ),
    Setting(
        name="checkpoint-keep",
        group=Group.CHECKPOINTS,
        commands=JOB_COMMANDS,
        parse=parsers.integer(1),
        metavar="N",
        default_text="3",
        description="Number of checkpoints to keep.",
        failover=True,
    ),
    Setting(
        name="checkpoint-timeout",
        group=Group.CHECKPOINTS,
        commands=JOB_COMMANDS,
        parse=parsers.positive_duration,
        metavar="DURATION",
        default_text="10min",
        description="Time limit of one save, including the one that precedes a stop.",
        failover=True,
    ),
    Setting(
        name="resume-with-changes",
        group=Group.CHECKPOINTS,
        commands=JOB_COMMANDS,
        parse=parsers.yes_or_no,
        default_text="no",
        description="Let edited code and changed settings take effect when the job resumes from a checkpoint.",
        failover=True,
        format=_switch,
    ),
    Setting(
        name="rdzv-endpoint",
        group=Group.CLUSTER,
        commands=RUN_ONLY,
        parse=parsers.endpoint,
        metavar="HOST:PORT",
        description="Address of node 0. Use the same value on every node.",
        torchrun=True,
    ),
    Setting(
        name="node-rank",
        group=Group.CLUSTER,
        commands=RUN_ONLY,
        parse=parsers.integer(0, MAX_RANKS),
        metavar="R",
        unset="detected",
        description="Index of this node. Node 0 hosts the controller; nodes numbered --nnodes or higher "
        "hold only spares.",
        torchrun=True,
    ),
    Setting(
        name="bind",
        group=Group.CLUSTER,
        commands=JOB_COMMANDS,
        parse=parse_bind,
        metavar="HOST:PORT",
        unset="--rdzv-endpoint on several nodes, otherwise a free port on 127.0.0.1",
        description="Address on which the controller listens. HOST may be an interface or a subnet.",
    ),
    Setting(
        name="controller-port",
        group=Group.CLUSTER,
        commands=RUN_ONLY,
        parse=parsers.integer(0, 65_535),
        metavar="PORT",
        default_text="0",
        description="Controller port on 127.0.0.1 for a single-node job; 0 picks a free port.",
    ),
    Setting(
        name="advertise",
        group=Group.CLUSTER,
        commands=NODE_COMMANDS,
        parse=parsers.address,
        metavar="ADDR",
        unset="from GLOO_SOCKET_IFNAME or NCCL_SOCKET_IFNAME, else the address that routes to the controller",
        description="Address, interface or subnet at which other nodes reach this node, for gloo, mirrors and "
        "state transfers.",
    ),
    Setting(
        name="peer-port",
        group=Group.CLUSTER,
        commands=NODE_COMMANDS,
        parse=parsers.integer(0, 65_535),
        metavar="PORT",
        default_text="0",
        description="Port on which this node's agent listens for other nodes; 0 picks a free port.",
    ),
    Setting(
        name="mirror-memory",
        group=Group.RECOVERY,
        commands=NODE_COMMANDS,
        parse=parsers.size,
        metavar="SIZE",
        default_text="0",
        description="Most host memory that mirrors and copies of shuffle buffers may use on this node, such as "
        "64GiB; 0 means as much as the node can spare.",
    ),
    Setting(
        name="labels",
        group=Group.CLUSTER,
        commands=NODE_COMMANDS,
        parse=parsers.labels,
        is_list=True,
        metavar="KEY=VALUE,...",
        unset="none",
        description="Node labels, such as rack=r1,zone=a. Placement treats zone and rack as failure domains.",
        unset_value={},
    ),
    Setting(
        name="join-timeout",
        group=Group.CLUSTER,
        commands=NODE_COMMANDS,
        parse=parsers.duration,
        metavar="DURATION",
        default_text="10min",
        description="How long this node waits for the controller at startup.",
    ),
    Setting(
        name="isolation-timeout",
        group=Group.CLUSTER,
        commands=NODE_COMMANDS,
        parse=parsers.duration,
        metavar="DURATION",
        unset="10min after the last step",
        description="How long this node runs without a controller before it stops its workers. If set, it also "
        "stops ranks that still train.",
    ),
    Setting(
        name="takeover-timeout",
        group=Group.CLUSTER,
        commands=JOB_COMMANDS,
        parse=parsers.duration,
        metavar="DURATION",
        default_text="15s",
        description="How long the controller may be unreachable before another node replaces it; 0 "
        "disables failover. It does not apply to a spare that takes over a rank.",
        failover=True,
    ),
    Setting(
        name="token-file",
        group=Group.SECURITY,
        commands=ALL_COMMANDS,
        parse=parsers.folder,
        metavar="FILE",
        description="File with the job token, which all nodes share.",
    ),
    Setting(
        name="tls-cert",
        group=Group.SECURITY,
        commands=ALL_COMMANDS,
        parse=parsers.folder,
        metavar="FILE",
        description="This node's certificate (PEM). Enables TLS; requires --tls-key and --tls-ca.",
    ),
    Setting(
        name="tls-key",
        group=Group.SECURITY,
        commands=ALL_COMMANDS,
        parse=parsers.folder,
        metavar="FILE",
        description="Private key (PEM) for --tls-cert.",
    ),
    Setting(
        name="tls-ca",
        group=Group.SECURITY,
        commands=ALL_COMMANDS,
        parse=parsers.folder,
        metavar="FILE",
        description="Certificate (PEM) of the authority that signed the certificates of all nodes.",
    ),
    Setting(
        name="ledger-key",
        group=Group.SECURITY,
        commands=JOB_COMMANDS,
        parse=parsers.folder,
        metavar="FILE",
        description="Ed25519 private key (PEM) that signs the ledger head every hour.",
    ),
    Setting(
        name="log-dir",
        group=Group.LOGGING,
        commands=ALL_COMMANDS,
        parse=parsers.folder,
        metavar="DIR",
        unset="keepstep-runs/JOB",
        description="Run directory, which holds logs, reports and the controller's ledger.",
    ),
    Setting(
        name="tee",
        group=Group.LOGGING,
        commands=JOB_COMMANDS,
        parse=parsers.streams,
        is_list=True,
        metavar="STREAMS",
        default_text="0",
        description="Worker streams written to both the console and the log files: 0 (none), 1 (stdout), "
        "2 (stderr), 3 (both), or per slot, such as 0:1,1:3.",
        short="-t",
        torchrun=True,
        failover=True,
    ),
    Setting(
        name="redirects",
        group=Group.LOGGING,
        commands=JOB_COMMANDS,
        parse=parsers.streams,
        is_list=True,
        metavar="STREAMS",
        default_text="0",
        description="Worker streams written only to the log files, in the same format as --tee.",
        short="-r",
        torchrun=True,
        failover=True,
    ),
    Setting(
        name="dashboard",
        group=Group.MONITORING,
        commands=JOB_COMMANDS,
        parse=parsers.dashboard,
        metavar="[HOST:]PORT",
        default_text="127.0.0.1:0",
        description="Address of the live dashboard, or off. Port 0 is any free port.",
        failover=True,
    ),
    Setting(
        name="metrics-port",
        group=Group.MONITORING,
        commands=NODE_COMMANDS,
        parse=parsers.integer(1, 65_535),
        metavar="PORT",
        unset="none",
        description="Port on which this node's agent serves Prometheus metrics.",
    ),
    Setting(
        name="metrics-bind",
        group=Group.MONITORING,
        commands=NODE_COMMANDS,
        parse=parsers.address,
        metavar="ADDR",
        default_text="127.0.0.1",
        description="Address on which --metrics-port listens.",
    ),
    Setting(
        name="open-metrics",
        group=Group.MONITORING,
        commands=ALL_COMMANDS,
        parse=parsers.yes_or_no,
        default_text="no",
        description="Let processes on this machine read /metrics without a token.",
        failover=True,
        format=_switch,
    ),
    Setting(
        name="sources",
        group=Group.MONITORING,
        commands=NODE_COMMANDS,
        parse=parsers.sources,
        is_list=True,
        metavar="LIST",
        default_text="auto",
        description=f"Health sources on this node: auto, none, or a comma-separated list of {', '.join(SOURCES)}.",
    ),
    Setting(
        name="policy",
        group=Group.MONITORING,
        commands=JOB_COMMANDS,
        parse=parsers.folder,
        metavar="FILE",
        unset="the built-in policy",
        description="Health policy file, in the format that keepstep policy show prints.",
    ),
    Setting(
        name="exclusions-dir",
        group=Group.MONITORING,
        commands=JOB_COMMANDS,
        parse=parsers.folder,
        metavar="DIR",
        unset="one for each working directory or volume of keepstep submit, otherwise none",
        description="Remember faulty and drained nodes by name in this directory, and avoid those that it lists.",
        failover=True,
    ),
    Setting(
        name="net-monitor",
        group=Group.MONITORING,
        commands=JOB_COMMANDS,
        parse=parsers.yes_or_no,
        default_text="no",
        description="Probe the network between the nodes, and drain a node whose link loses packets.",
        failover=True,
        format=_switch,
    ),
    Setting(
        name="net-topology",
        group=Group.MONITORING,
        commands=JOB_COMMANDS,
        parse=parsers.folder,
        metavar="FILE",
        unset="inferred from traced paths",
        description="Switches and links for --net-monitor: the output of ibnetdiscover, Slurm's "
        "topology.conf or a Keepstep topology file, of at most 2 MiB.",
    ),
    Setting(
        name="net-window",
        group=Group.MONITORING,
        commands=JOB_COMMANDS,
        parse=parsers.net_window,
        metavar="DURATION",
        unset="2s, or longer for large fleets",
        description="Length of one measurement window of --net-monitor.",
        failover=True,
    ),
    Setting(
        name="net-address",
        group=Group.MONITORING,
        commands=NODE_COMMANDS,
        parse=parsers.addresses,
        metavar="ADDR",
        unset="the controller's network, and those of gloo and NCCL",
        description="Networks that --net-monitor probes: a comma-separated list of this node's interfaces, "
        "subnets or addresses.",
    ),
    Setting(
        name="net-traffic-class",
        group=Group.MONITORING,
        commands=NODE_COMMANDS,
        parse=parsers.integer(0, 255),
        metavar="N",
        unset="NCCL_IB_TC on RDMA ports, otherwise 0",
        description="Traffic class of the probes on the job's networks: 4 times the DSCP, plus the ECN bits.",
    ),
    Setting(
        name="net-port",
        group=Group.MONITORING,
        commands=NODE_COMMANDS,
        parse=parsers.net_port,
        metavar="PORT",
        default_text="0",
        description="First of this node's 16 UDP ports for --net-monitor; 0 picks free ports.",
    ),
    Setting(
        name="webhook",
        group=Group.MONITORING,
        commands=JOB_COMMANDS,
        parse=parsers.web_address,
        metavar="URL",
        description="URL that receives a POST request when an incident starts or ends, and when the job "
        "ends.",
        failover=True,
    ),
    Setting(
        name="webhook-secret-file",
        group=Group.MONITORING,
        commands=JOB_COMMANDS,
        parse=parsers.folder,
        metavar="FILE",
        description="File with the secret that signs webhook requests.",
    ),
    Setting(
        name="shutdown-timeout",
        group=Group.SHUTDOWN,
        commands=ALL_COMMANDS,
        parse=parsers.duration,
        metavar="DURATION",
        description="Time between forwarding a signal to the workers and SIGKILL.",
        unset=f"{SIGNAL_GRACE_S:g}s, or {FAILURE_GRACE_S:g}s after a failure",
        fallback="TORCH_ELASTIC_SHUTDOWN_TIMEOUT",
        torchrun=True,
        failover=True,
    ),
    Setting(
        name="signals-to-handle",
        group=Group.SHUTDOWN,
        commands=ALL_COMMANDS,
        parse=parsers.signal_names,
        is_list=True,
        metavar="LIST",
        unset="SIGUSR1,SIGUSR2",
        description="Signals that are forwarded to the ranks and start a shutdown, in addition to TERM, "
        "INT, HUP and QUIT.",
        unset_value=DEFAULT_SIGNALS,
        torchrun=True,
        failover=True,
        format=lambda signals: ",".join(one.name for one in signals),
    ),
    Setting(
        name="drain-signal",
        group=Group.SHUTDOWN,
        commands=NODE_COMMANDS,
        parse=parsers.signal_name,
        metavar="NAME",
        default_text="TERM",
        description="Signal that drains this node: TERM, INT, HUP, QUIT, USR1 or USR2. Not used on the "
        "controller's node.",
    ),
    Setting(
        name="drain-grace",
        group=Group.SHUTDOWN,
        commands=NODE_COMMANDS,
        parse=parsers.duration,
        metavar="DURATION",
        description="Time allowed for migrating this node's ranks after --drain-signal; 0 stops them "
        "without migration.",
        unset=f"scaled with the workload, at least {DRAIN.minimum_s:g}s",
    ),
)
SETTINGS_BY_KEY = {setting.key: setting for setting in SETTINGS}

# Read from the command line only. Agents set KEEPSTEP_JOB and KEEPSTEP_NODE for their workers, and a job
# started from within a worker must not inherit those names.
ARGUMENTS_ONLY = (
    Setting(
        name="job",
        group=Group.JOB,
        commands=JOB_COMMANDS,
        parse=parsers.job_name,
        metavar="NAME",
        unset="the script name and start time",
        description="Job name.",
    ),
    Setting(
        name="node",
        group=Group.CLUSTER,
        commands=("agent",),
        parse=parsers.node_name,
        metavar="NAME",
        unset="derived from its address",
        description="Name of this node, unique within the job.",
    ),
)


def failover_settings(values: Mapping[str, Any]) -> dict[str, str]:
    """Return the settings that a replacement controller inherits, as text that `resolve` accepts."""
    texts = {
        setting.key: setting.format(values[setting.key])
        for setting in SETTINGS
        if setting.failover and values[setting.key] is not None
    }
    return {key: text for key, text in texts.items() if text is not None}


def resolve(
    arguments: Mapping[str, str | None],
    environ: Mapping[str, str],
    directory: Path,
    config: str | None = None,
) -> dict[str, Any]:
    """Return the value of every setting by key, and the `SettingsFile` under "file".

    Raises UsageError with the source of the first bad value.
    """
    file = read_settings_file(config or environ.get(CONFIG_VARIABLE), directory, SETTINGS_BY_KEY)
    require_path(environ.get("KEEPSTEP_SANDBOX_DIR", ""), "KEEPSTEP_SANDBOX_DIR")
    values: dict[str, Any] = {"file": file}
    for setting in (*SETTINGS, *ARGUMENTS_ONLY):
        given, source = arguments.get(setting.key), f"--{setting.name}"
        if given is None and setting not in ARGUMENTS_ONLY:
            given, source = setting.from_environment(environ)
            if given is None:
                given, source = file.run.get(setting.key), f"{file.path}: {setting.key}"
        try:
            values[setting.key] = setting.default if given is None else setting.value_of(given)
        except ValueError as error:
            raise UsageError(f"{source} {error}") from None
    return values
