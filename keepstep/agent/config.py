"""Agent configuration."""

from __future__ import annotations

import ssl
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from urllib.parse import urlsplit

from keepstep.agent.health import HealthWatch
from keepstep.agent.metrics_listener import MetricsAddress
from keepstep.agent.network import ProberApi
from keepstep.core.detection.hangs import HangConfig
from keepstep.errors import UsageError, WireError
from keepstep.wire.messages import ISOLATION_TIMEOUT_S, JobSpec
from keepstep.wire.transport.framing import MAX_FRAME_BYTES
from keepstep.wire.transport.tls import TlsFiles

EMBEDDED_ORPHAN_TIMEOUT_S = 5.0


@dataclass(frozen=True, slots=True)
class ConsoleLine:
    """One complete line of worker output. `text` includes the prefix but no newline."""

    text: str
    stream: str
    worker: int
    rank: int | None
    generation: int | None


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentConfig:
    """Agent settings. Construction raises UsageError if a value is invalid.

    Attributes:
        advertise: The address that the agent and its workers bind to and publish.
        control_address: This node's address on the controller's network, if `advertise` is on another. A
            controller that takes over here listens on it.
        peer_port: The port for connections from other nodes. 0 picks a free port.
        mirror_memory_bytes: The most that mirrors may use here. 0 leaves it to the available memory.
        mirror_rails: The addresses at which mirrors receive large entries. Empty means `advertise`.
        labels: Placement labels such as "rack" and "zone".
        controller_named: Whether the user supplied the controller's host name, which its certificate must
            then match.
        embedded: Whether the agent runs inside `keepstep run`. Its workers then exit with that process.
        record_bytes: Overrides the job's setting unless None.
        orphan_timeout_s: Overrides the job's setting unless None. Defaults to 5 s when embedded.
        record_ack_s: Overrides the job's setting unless None.
        controller_timeout_s: How long the agent runs with neither a controller nor a completed step.
        isolation_timeout_s: The user's limit on the time without a controller, which replaces the former and also
            ends ranks that train. An embedded agent has none while its controller is in the same process.
        stop_grace_s: The delay before SIGKILL once the job has ended.
        signal_grace_s: The delay before SIGKILL after a forwarded signal. None uses `stop_grace_s`.
        cpus: The CPUs that each slot's workers are bound to.
        vitals: Hang detection limits. None uses the defaults.
        working_dir: The workers' working directory. None uses the job's.
        tls: Certificate files. None disables TLS.
        say: Called with the text and level of each user-facing message.
        metrics: The address of the Prometheus endpoint. None disables it.
        health: The hardware health monitor. None disables it.
        prober: The fleet monitor's prober, which runs only if the controller asks for it.
        host_controller: Starts a controller from the directory that `keepstep.agent.control.failover`
            prepared. None if this node cannot host one.
        on_failover: Called with the address of a controller that has taken over.
    """

    controller_url: str
    token: str
    node: str
    slots: int
    run_dir: Path
    advertise: str = "127.0.0.1"
    control_address: str = ""
    peer_port: int = 0
    mirror_memory_bytes: int = 0
    mirror_rails: tuple[str, ...] = ()
    labels: Mapping[str, str] = field(default_factory=dict)
    controller_named: bool = True
    embedded: bool = False
    console: Callable[[ConsoleLine], None] | None = None
    record_bytes: int | None = None
    orphan_timeout_s: float | None = None
    record_ack_s: float | None = None
    controller_timeout_s: float = ISOLATION_TIMEOUT_S
    isolation_timeout_s: float | None = None
    stop_grace_s: float = 5.0
    signal_grace_s: float | None = None
    cpus: Mapping[int, frozenset[int]] = field(default_factory=dict)
    vitals: HangConfig | None = None
    working_dir: str | None = None
    tls: TlsFiles | None = None
    log_line: Callable[[str, str], None] | None = None
    metrics: MetricsAddress | None = None
    health: HealthWatch | None = None
    prober: ProberApi | None = None
    host_controller: Callable[[Path], Awaitable[None]] | None = None
    on_failover: Callable[[str], None] | None = None

    @property
    def peer_server_tls(self) -> ssl.SSLContext | None:
        """The TLS context for connections from other nodes, or None without TLS."""
        return None if self.tls is None else self.tls.server()

    @property
    def peer_client_tls(self) -> ssl.SSLContext | None:
        """The TLS context for connections to other nodes, which are identified by address and token, not by
        name.
        """
        return None if self.tls is None else self.tls.client()

    def apply_overrides(self, spec: JobSpec) -> JobSpec:
        """Return the job spec with this node's overrides applied. Raises WireError."""
        orphan_s = self.orphan_timeout_s
        if orphan_s is None:
            orphan_s = EMBEDDED_ORPHAN_TIMEOUT_S if self.embedded else spec.orphan_timeout_s
        record_bytes = self.record_bytes or spec.record_bytes
        if not 0 < record_bytes <= MAX_FRAME_BYTES // 2:
            raise WireError(f"state records of {record_bytes} bytes do not fit into a message")
        return replace(
            spec,
            record_bytes=record_bytes,
            orphan_timeout_s=orphan_s,
            record_ack_s=spec.record_ack_s if self.record_ack_s is None else self.record_ack_s,
            working_dir=self.working_dir or spec.working_dir,
        )

    def __post_init__(self) -> None:
        parts = urlsplit(self.controller_url)
        if parts.scheme not in ("ws", "wss") or not parts.hostname:
            raise UsageError(
                f"controller address {self.controller_url!r} must look like ws://HOST:PORT/agent"
            )
        if not self.token:
            raise UsageError("an agent needs the job's token")
        if not self.node or "/" in self.node or self.node != self.node.strip():
            raise UsageError(
                f"node name {self.node!r} must be non-empty, without slashes or surrounding spaces"
            )
        if self.slots < 1:
            raise UsageError(f"an agent needs at least one slot, not {self.slots}")
        if not self.advertise:
            raise UsageError("the advertised address is empty")
        if not 0 <= self.peer_port < 65536:
            raise UsageError(f"the port for other nodes must be between 0 and 65535, not {self.peer_port}")
        for name, value in self.labels.items():
            if not name or not isinstance(value, str):
                raise UsageError(f"a label must be NAME=VALUE, not {name!r}={value!r}")
        # A state record is sent as base64 in a single frame.
        if self.record_bytes is not None and not 0 < self.record_bytes <= MAX_FRAME_BYTES // 2:
            raise UsageError(f"record size must be between 1 and {MAX_FRAME_BYTES // 2} bytes")
        for name in (
            "orphan_timeout_s",
            "record_ack_s",
            "controller_timeout_s",
            "isolation_timeout_s",
            "stop_grace_s",
        ):
            seconds = getattr(self, name)
            if seconds is not None and seconds < 0:
                raise UsageError(f"{name} must not be negative, not {seconds}")
