"""What a controller leaves to the node that takes its place: the job as it was asked for, in words that are read again there.

The ledger says what has happened; here is what it does not say. No secret is among it.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from keepstep.agent.control.failover import ENTRIES, ESTATE
from keepstep.config.policy_file import write_policy
from keepstep.core.failover.election import Council
from keepstep.core.policy.rules import Policy
from keepstep.errors import UsageError, in_short
from keepstep.wire.codec import as_json, stored_job_spec
from keepstep.wire.messages import JobSpec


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


def kit_of(
    spec: JobSpec, settings: Mapping[str, str], policy: Policy, *, beside: str, port: int
) -> dict[str, Any]:
    """Return the controller's part of the failover state as JSON values. See `Estate` for the arguments."""
    return {
        "spec": as_json(spec),
        "settings": dict(settings),
        "policy": write_policy(policy),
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
