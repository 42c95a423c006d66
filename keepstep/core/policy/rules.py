"""Health policy rules, budgets and defaults. `policy.engine` evaluates them."""

from __future__ import annotations

import enum
from dataclasses import dataclass, field

from keepstep.core.events import SEVERITIES, SignalSeen

ANY = "*"
QUARANTINE_SCOPES = ("none", "slot", "node")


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
        detail: Match signals whose detail contains this text.
        times: Matches required in each of `windows` consecutive windows of `window_s` seconds. A non-matching
            reading of the same kind resets the count.
        quarantine: What to exclude from further use: "slot", "node" or "none".
        cooldown_s: How long the rule then ignores that place and rank.
        cure_s: If the signal recurs at a rank's new place within this time, the rule does not migrate it
            again.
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
        for name in ("window_s", "cooldown_s", "cure_s"):
            if not 0 <= getattr(self, name) < float("inf"):
                raise ValueError(f"{name} must be a finite number of seconds, not {getattr(self, name)}")
        if self.window_s == 0 and (self.windows > 1 or self.times > 1):
            raise ValueError("window_s must be above 0 when there are several windows or times")

    def about(self, signal: SignalSeen) -> bool:
        """Return whether the rule covers this type of signal, regardless of its value."""
        return (
            self.source in (ANY, signal.source)
            and self.kind in (ANY, signal.kind)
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
            and self.detail.lower() in signal.detail.lower()
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Policy:
    """An ordered list of rules and their shared budgets. Raises ValueError for an invalid field.

    Attributes:
        dry_run: Record decisions without executing them.
        spares_per_hour: Ranks that may be migrated or rebuilt in any hour, across the job.
        moves_per_rank_per_hour: The same limit for each rank.
    """

    rules: tuple[Rule, ...] = field(default_factory=lambda: DEFAULT_RULES)
    dry_run: bool = False
    spares_per_hour: int = 8
    moves_per_rank_per_hour: int = 2

    def __post_init__(self) -> None:
        for name in ("spares_per_hour", "moves_per_rank_per_hour"):
            if getattr(self, name) < 0:
                raise ValueError(f"{name} must be 0 or more, not {getattr(self, name)}")
        names = [rule.name for rule in self.rules]
        if twice := sorted({name for name in names if names.count(name) > 1}):
            raise ValueError(f"two rules are named {twice[0]!r}")


def _xid(
    name: str, codes: tuple[int, ...], action: PolicyAction, quarantine: str, why: str, detail: str = ""
) -> Rule:
    return Rule(
        name=name, kind="xid", codes=codes, action=action, quarantine=quarantine, why=why, detail=detail
    )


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


DEFAULT_RULES: tuple[Rule, ...] = (
    # Hard signals act at once.
    _xid(
        "xid-lost",
        (79,),
        PolicyAction.REBUILD,
        "node",
        "the GPU has fallen off the bus and its memory is unreadable",
    ),
    _xid(
        "xid-recovered",
        (154,),
        PolicyAction.IGNORE,
        "none",
        "the driver no longer requests a recovery action",
        "to 0x0",
    ),
    _xid(
        "xid-drain",
        (154,),
        PolicyAction.MIGRATE,
        "slot",
        "the driver requests that the GPU be drained",
        "drain",
    ),
    _xid("xid-recovery", (154,), PolicyAction.REBUILD, "slot", "the driver requests a reset or a reboot"),
    _xid(
        "xid-suspect",
        (48, 64, 94, 95, 109, 119, 120, 140, 143, 158),
        PolicyAction.REBUILD,
        "slot",
        "GPU memory may be corrupted or lost, so the state is restored from a replica",
    ),
    _xid(
        "xid-warning",
        (63, 92),
        PolicyAction.MIGRATE,
        "slot",
        "an early warning; GPU memory is still readable",
    ),
    _xid(
        "xid-nvlink",
        (74, *range(144, 151)),
        PolicyAction.MIGRATE,
        "slot",
        "an NVLink error; the rank migrates while its state is still readable",
    ),
    Rule(
        name="xid-application-again",
        kind="xid",
        codes=(13, 31, 43, 45),
        times=5,
        window_s=3600.0,
        action=PolicyAction.ALERT,
        cooldown_s=3600.0,
        why="five times in an hour: check for an earlier Xid and for a bug in the script",
    ),
    _xid("xid-application", (13, 31, 43, 45), PolicyAction.IGNORE, "none", "usually caused by the script"),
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
    # Soft signals must persist.
    _sustained("row-remap-pending", ANY, "row_remap_pending", "the GPU needs a reset", above=0.0),
    _sustained(
        "temperature", ANY, "temperature", "the temperature has reached the device's limit", over_limit=True
    ),
    _sustained("sram-errors", ANY, "ecc_sram_threshold", "too many errors in SRAM", above=0.0),
    _sustained("clocks-heat", ANY, "clocks_thermal", "the GPU is thermally throttled", above=0.0),
    _sustained("link-flaps", "infiniband", ANY, "the link fails repeatedly", severity="warn", window_s=30.0),
    _sustained(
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
    # The fallback for signals that no other rule matches.
    Rule(
        name="others", severity="warn", action=PolicyAction.ALERT, why="no specific rule matches this signal"
    ),
)
