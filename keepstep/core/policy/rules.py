"""Health policy rules, budgets and defaults. `policy.engine` evaluates them."""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from keepstep.core.events import SEVERITIES, SignalSeen
from keepstep.core.network import signals as network
from keepstep.core.policy import xids
from keepstep.core.policy.shared_signals import PORT_SOURCE

ANY = "*"
QUARANTINE_SCOPES = ("none", "slot", "node")
# The other signals of a port, such as a low rate, move ranks only under a rule that names their kind.
LINK_FAILURES = ("link_downed", "link_error_recovery", "symbol_error", "port_state")
SCHEDULERS = ("slurm", "kubernetes")  # the sources that report a scheduler's drains
PROBATION_S = 600.0
USUAL_FOR_RANK_0 = "much as in rank 0's first steps"  # in the detail of a slow rank's signal


class PolicyAction(enum.StrEnum):
    """The action that a rule requests."""

    MIGRATE = "migrate"  # live-migrate the slot's rank
    DRAIN = "drain"  # migrate all ranks of the node and start nothing new there
    REBUILD = "rebuild"  # treat the rank as lost and rebuild it from a replica
    QUARANTINE = "quarantine"  # start nothing new there; running ranks continue
    ALERT = "alert"  # log and record the signal
    IGNORE = "ignore"  # only record the signal


@dataclass(frozen=True, slots=True, kw_only=True)
class Rule:
    """One policy rule. The first rule that has matched for long enough decides.

    Raises ValueError for an invalid field.

    Attributes:
        source: The source to match, or "*" for any. `kind` works the same way.
        codes: Match any of these codes.
        severity: Match this severity or worse.
        above: Match values above this threshold.
        over_limit: Match values at or above the signal's own limit.
        detail: Match signals whose detail contains this text. The previous state in Xid 154 does not count.
        times: Matches required in each of `windows` consecutive windows of `window_s` seconds. A non-matching
            reading of the same kind resets the count.
        quarantine: What to exclude from further use: "slot", "node" or "none".
        cooldown_s: How long the rule then ignores that place and rank.
        cure_s: If the signal recurs at a rank's new place within this time, the rule does not migrate it
            again.
        probation_s: If not 0, the signal may pass, and excludes no machine. A slot is avoided instead of
            quarantined. That, or a drain, ends once the signal has been absent for this time.
    """

    name: str
    action: PolicyAction
    source: str = ANY
    kind: str = ANY
    codes: tuple[int, ...] = ()
    severity: str = "info"
    above: float | None = None
    over_limit: bool = False
    detail: str = ""
    times: int = 1
    windows: int = 1
    window_s: float = 10.0
    quarantine: str = "none"
    cooldown_s: float = 600.0
    cure_s: float = 0.0
    probation_s: float = 0.0
    why: str = ""

    def __post_init__(self) -> None:
        if self.severity not in SEVERITIES:
            raise ValueError(f"severity must be one of {', '.join(SEVERITIES)}, not {self.severity!r}")
        if self.quarantine not in QUARANTINE_SCOPES:
            raise ValueError(
                f"quarantine must be one of {', '.join(QUARANTINE_SCOPES)}, not {self.quarantine!r}"
            )
        for name in ("times", "windows"):
            if getattr(self, name) < 1:
                raise ValueError(f"{name} must be at least 1, not {getattr(self, name)}")
        for name in ("window_s", "cooldown_s", "cure_s", "probation_s"):
            if not 0 <= getattr(self, name) < float("inf"):
                raise ValueError(f"{name} must be a finite number of seconds, not {getattr(self, name)}")
        if self.window_s == 0 and (self.windows > 1 or self.times > 1):
            raise ValueError("window_s must be above 0 when there are several windows or times")

    @property
    def only_reports(self) -> bool:
        return self.action in (PolicyAction.ALERT, PolicyAction.IGNORE)

    def covers_kind(self, source: str, kind: str) -> bool:
        """Return whether the rule's `kind` includes this kind of signal."""
        if self.kind != ANY or kind == ANY:
            return self.kind == kind
        return self.only_reports or source != PORT_SOURCE or kind in LINK_FAILURES

    def about(self, signal: SignalSeen) -> bool:
        """Return whether the rule covers this type of signal, regardless of its value."""
        return (
            self.source in (ANY, signal.source)
            and self.covers_kind(signal.source, signal.kind)
            and (not self.codes or signal.code in self.codes)
        )

    def matches(self, signal: SignalSeen) -> bool:
        """Return whether this signal counts toward the rule."""
        value, limit = signal.value, signal.limit
        return (
            self.about(signal)
            and SEVERITIES.index(signal.severity) >= SEVERITIES.index(self.severity)
            and (self.above is None or (value is not None and value > self.above))
            and (not self.over_limit or (value is not None and limit is not None and value >= limit))
            and (not self.detail or self._in_detail(signal))
        )

    def _in_detail(self, signal: SignalSeen) -> bool:
        phrase, text = self.detail.lower(), signal.detail.lower()
        changed = (signal.kind, signal.code) == ("xid", xids.RECOVERY_ACTION)
        return phrase in text and (not changed or xids.describes_new_state(text, phrase))


@dataclass(frozen=True, slots=True, kw_only=True)
class Policy:
    """An ordered list of rules and their shared budgets. Raises ValueError for an invalid field.

    Attributes:
        dry_run: Record decisions without executing them.
        spares_per_hour: Ranks that may be migrated or rebuilt in any hour, across the job. None means a limit
            that grows with the job, and does not apply to a lost GPU or a scheduler's drain.
        moves_per_rank_per_hour: The same limit for each rank. None means 2, with the same exceptions.
        origins: "FILE:LINE" by rule name, for the rules that come from a file.
    """

    rules: tuple[Rule, ...] = field(default_factory=lambda: DEFAULT_RULES)
    dry_run: bool = False
    spares_per_hour: int | None = None
    moves_per_rank_per_hour: int | None = None
    origins: Mapping[str, str] = field(default_factory=dict, compare=False, repr=False)

    def __post_init__(self) -> None:
        for name in ("spares_per_hour", "moves_per_rank_per_hour"):
            if (getattr(self, name) or 0) < 0:
                raise ValueError(f"{name} must be 0 or more, not {getattr(self, name)}")
        names = Counter(rule.name for rule in self.rules)
        if twice := sorted(name for name, count in names.items() if count > 1):
            raise ValueError(f"two rules are named {twice[0]!r}")


def _xid(
    name: str, codes: tuple[int, ...], action: str, why: str, quarantine: str = "none", **more: float | str
) -> Rule:
    """Return a rule for Xid codes, or for SXid codes with `kind="sxid"`."""
    rest: dict[str, Any] = {"kind": "xid", **more}
    return Rule(name=name, codes=codes, action=PolicyAction(action), quarantine=quarantine, why=why, **rest)


def _sustained(name: str, source: str, kind: str, why: str, **more: float | bool | str) -> Rule:
    """Return a rule that migrates a rank once a soft signal has lasted two windows."""
    return Rule(
        name=name,
        source=source,
        kind=kind,
        action=PolicyAction.MIGRATE,
        windows=2,
        quarantine="slot",
        why=why,
        **more,  # type: ignore[arg-type]
    )


def _passing(name: str, source: str, kind: str, why: str, **more: float | bool | str) -> Rule:
    """Like `_sustained`, for a signal that healthy hardware can show for a while."""
    return _sustained(name, source, kind, why, probation_s=PROBATION_S, **more)


# Policy files replace built-in rules by name. When codes move to a new rule, it must therefore follow the rule
# that had them, so that such a replacement still sees them first.
# fmt: off
_NVIDIA_RULES = (
    _xid("xid-lost", (xids.OFF_THE_BUS,), "rebuild",
         "the GPU has fallen off the bus and its memory is unreadable", "node"),
    _xid("xid-recovered", (xids.RECOVERY_ACTION,), "ignore",
         "the driver no longer requests a recovery action", detail=xids.RECOVERED),
    _xid("xid-drain", (xids.RECOVERY_ACTION,), "migrate",
         "the driver requests that the GPU be drained", "slot", detail="drain"),
    _xid("xid-recovery", (xids.RECOVERY_ACTION,), "rebuild",
         "the driver requests a reset or a reboot", "slot"),
    _xid("xid-suspect", xids.SUSPECT, "rebuild",
         "GPU memory may be corrupted or lost, so the state is restored from a replica", "slot"),
    _xid("xid-needs-reset", xids.NEEDS_RESET, "rebuild",
         "the GPU needs a reset before it is used again", "slot"),
    _xid("xid-needs-restart", (xids.RESTART_MACHINE,), "rebuild",
         "the virtual machine needs a restart", "node"),
    _xid("xid-contained-error", (xids.CONTAINED,), "rebuild",
         "a memory error affected only the process; the GPU remains usable"),
    _xid("xid-warning", xids.MEMORY_WARNING, "alert",
         "a remapped row or corrected memory errors; no immediate action is needed"),
    _xid("xid-nvlink", (xids.NVLINK,), "migrate",
         "an NVLink error; the rank migrates while its state is still readable", "slot"),
    _xid("xid-nvlink5-nonfatal", xids.NVLINK5, "alert",
         "a non-fatal NVLink error; Xid 154 follows if the GPU needs a reset", detail=xids.NONFATAL),
    _xid("xid-nvlink5-fatal", xids.NVLINK5, "migrate",
         "a fatal NVLink error; the GPU needs a reset", "slot", detail=xids.FATAL, severity="warn"),
    _xid("xid-nvlink5-firmware", (xids.NVLINK5_FIRMWARE,), "migrate",
         "the NVLink firmware has failed; the GPU needs a reset", "slot"),
    _xid("xid-nvlink5-other", xids.NVLINK5, "alert",
         "an NVLink error that is not known to be fatal; Xid 154 follows if the GPU needs a reset"),
    _xid("xid-application-again", xids.APPLICATION, "alert",
         "five times in an hour: check for an earlier Xid and for a bug in the script",
         times=5, window_s=3600.0, cooldown_s=3600.0),
    _xid("xid-application", xids.APPLICATION, "ignore", "usually caused by the script"),
    _xid("xid-process-error", xids.RESTART_PROCESS, "alert",
         "the affected process fails by itself; the GPU remains usable"),
    _xid("xid-no-action", xids.NO_ACTION, "alert", "no immediate action is needed"),
    _xid("xid-test-message", xids.TEST_MESSAGE, "ignore", "a test of the management interface"),
    _xid("sxid-fabric", xids.SXID_FABRIC, "drain",
         "an NVSwitch error that is fatal to all of the node's NVLinks", "node", kind="sxid", severity="critical"),
    _xid("sxid-port", (), "alert",
         "a fatal error on an NVSwitch port; an affected GPU reports its own Xid", kind="sxid", severity="critical"),
    _xid("sxid-harmless", xids.SXID_HARMLESS, "ignore", "an NVSwitch error without effect", kind="sxid"),
    _xid("sxid-other", (), "alert", "an NVSwitch error that is not reported as fatal", kind="sxid"),
)
# fmt: on

DEFAULT_RULES: tuple[Rule, ...] = (
    # Hard signals act at once.
    *_NVIDIA_RULES,
    Rule(
        name="row-remap-failed",
        kind="row_remap_failed",
        above=0.0,
        action=PolicyAction.MIGRATE,
        quarantine="slot",
        why="no spare memory rows are left to remap a bad row",
    ),
    Rule(
        name="device-vanished",
        kind="vanished",
        severity="warn",
        action=PolicyAction.REBUILD,
        quarantine="node",
        why="the driver no longer lists the device",
    ),
    Rule(
        name="slurm-node",
        source="slurm",
        severity="warn",
        action=PolicyAction.DRAIN,
        quarantine="node",
        why="the scheduler is taking the node out of service",
    ),
    Rule(
        name="kubernetes-node",
        source="kubernetes",
        kind="taint",
        severity="warn",
        action=PolicyAction.DRAIN,
        quarantine="node",
        why="the cluster is taking the node out of service",
    ),
    Rule(
        name="report-critical",
        source="report",
        severity="critical",
        action=PolicyAction.MIGRATE,
        quarantine="slot",
        why="a site health check reported a critical problem",
    ),
    Rule(
        name="link-slow",
        source="infiniband",
        kind="port_rate",
        severity="warn",
        action=PolicyAction.ALERT,
        why="the link works, but at a reduced rate",
    ),
    # Soft signals must persist.
    _sustained("row-remap-pending", ANY, "row_remap_pending", "the GPU needs a reset", above=0.0),
    _passing(
        "temperature", ANY, "temperature", "the temperature has reached the device's limit", over_limit=True
    ),
    _sustained("sram-errors", ANY, "ecc_sram_threshold", "too many errors in SRAM", above=0.0),
    _passing("clocks-heat", ANY, "clocks_thermal", "the GPU is thermally throttled", above=0.0),
    _passing("link-flaps", "infiniband", ANY, "the link fails repeatedly", severity="warn", window_s=30.0),
    _passing(
        "port-errors",
        "infiniband",
        "port_errors",
        "the node's own link damages packets",
        severity="warn",
        window_s=30.0,
    ),
    *(
        Rule(
            name=kind.replace("_", "-"),
            source="infiniband",
            kind=kind,
            severity="warn",
            windows=2,
            window_s=30.0,
            action=PolicyAction.ALERT,
            cooldown_s=3600.0,
            why="the cause can be anywhere on the path, so no node is drained",
        )
        for kind in ("port_retransmits", "port_congestion", "port_xmit_wait")
    ),
    Rule(
        name="busy-rank-0",
        source="straggler",
        kind="slow_rank",
        severity="warn",
        detail=USUAL_FOR_RANK_0,
        windows=2,
        action=PolicyAction.ALERT,
        cooldown_s=86400.0,
        why="rank 0 often has more work, which would move with it; if it has not, use keepstep migrate",
    ),
    _passing(
        "slow-rank",
        "straggler",
        "slow_rank",
        "slower than the other ranks, excluding time spent waiting",
        severity="warn",
        above=1.10,
        cure_s=3600.0,
    ),
    Rule(
        name="slower-rank",
        source="straggler",
        kind="slow_rank",
        severity="warn",
        windows=2,
        action=PolicyAction.ALERT,
        cooldown_s=3600.0,
        why="slower than the other ranks, but not by enough to justify a migration",
    ),
    Rule(
        name="network-uplink",
        source=network.SOURCE,
        kind=network.UPLINK_LOSS,
        severity="warn",
        above=network.MIN_LOSS,
        windows=2,
        window_s=5.0,
        action=PolicyAction.DRAIN,
        quarantine="node",
        probation_s=PROBATION_S,
        why="the node's own link loses packets",
    ),
    Rule(
        name="network-fabric",
        source=network.SOURCE,
        kind=network.FABRIC_LOSS,
        severity="warn",
        action=PolicyAction.ALERT,
        cooldown_s=3600.0,
        why="the loss cannot be attributed to one node, so no node is drained",
    ),
    Rule(
        name="network-unused",
        source=network.SOURCE,
        kind=network.UNUSED_LOSS,
        severity="warn",
        action=PolicyAction.ALERT,
        cooldown_s=3600.0,
        why="the job is not known to send data over this network, so no node is drained",
    ),
    # The fallback for signals that no other rule matches.
    Rule(
        name="others", severity="warn", action=PolicyAction.ALERT, why="no specific rule matches this signal"
    ),
)
