"""What a controller leaves to the node that takes its place: the job as it was asked for, in words that are read again there.

The ledger says what has happened; here is what it does not say. No secret is among it.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from keepstep.agent.control.failover import ENTRIES, ESTATE
from keepstep.config.policy_file import write_policy
from keepstep.core.failover.election import Council
from keepstep.errors import UsageError, in_short
from keepstep.wire.codec import as_json, stored_job_spec
from keepstep.wire.messages import JobSpec

if TYPE_CHECKING:
    from keepstep.config.options import RunOptions


@dataclass(frozen=True, slots=True, kw_only=True)
class Estate:
    """`council`: its seats, and which of them is ours now. `policy`: as a file has it. `beside`: the node whose agent and
    ranks ended with the earlier controller; empty where it was alone. `advertise`: this node's address; `port`: where
    the earlier one listened; `gone_since_s`: when it was heard last, by this machine's monotonic clock."""

    council: Council
    spec: JobSpec
    settings: Mapping[str, str]
    policy: str
    beside: str
    advertise: str
    port: int
    gone_since_s: float
    entries: Path


def kit_of(options: RunOptions, spec: JobSpec, port: int) -> dict[str, Any]:
    """What `read_estate` finds again on another node, as JSON takes it. `port`: where our controller listens."""
    settings = {
        "nnodes": options.nnodes,
        "nproc_per_node": options.ranks_per_node,
        "spares": options.spares,
        "replace_unit": options.replace_unit,
        "mode": options.mode,
        "spare_timeout": options.spare_timeout_s,
        "spare_check": options.spare_check_s,
        "spare_memory": options.spare_memory_bytes,
        "fill_grace": options.fill_grace_s,
        "slurm_borrow": options.slurm_borrow,
        "slurm_partition": options.slurm_partition or None,
        "shutdown_timeout": options.stop_grace_s,
        "max_restarts": options.max_restarts,
        "hang_timeout": options.hang_timeout_s,
        "replica_check_steps": options.replica_check_steps,
        "timeouts": ",".join(f"{name}={value}" for name, value in options.timeouts.items()) or None,
        "state_transport": options.state_transport,
        "signals_to_handle": ",".join(one.name for one in options.signals),
        "takeover_timeout": options.takeover_s,
        "record_limit": options.record_limit_bytes,
        "record_ack": options.record_ack_s,
        "preload": options.preload,
        "tee": options.tee,
        "redirects": options.redirects,
        "open_metrics": "yes" if options.telemetry.open_metrics else None,
        "webhook": options.telemetry.webhook,
    }
    told = {name: str(value) for name, value in settings.items() if value is not None}
    beside = "" if options.node is None else options.node.name or ""
    return {
        "spec": as_json(spec),
        "settings": told,
        "policy": write_policy(options.policy),
        "beside": beside,
        "port": port,
    }


def read_estate(folder: Path) -> Estate:
    """What this node's agent has laid down. Raises UsageError."""
    try:
        raw = json.loads((folder / ESTATE).read_text())
        kit = raw["kit"]
        spec = stored_job_spec(kit["spec"])
        if not isinstance(spec, JobSpec):
            raise ValueError("it describes no job")
        return Estate(
            council=Council(seat=raw["seat"], term=int(raw["term"]), seats=tuple(raw["seats"])),
            spec=spec,
            settings=dict(kit["settings"]),
            policy=str(kit["policy"]),
            beside=str(kit["beside"]),
            advertise=str(raw["advertise"]),
            port=int(kit["port"]),
            gone_since_s=float(raw["gone_since_s"]),
            entries=folder / ENTRIES,
        )
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise UsageError(
            f"{folder} holds no job that this node could go on with: {in_short(error)}"
        ) from None
