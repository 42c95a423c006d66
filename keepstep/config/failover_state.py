"""The failover state: the job configuration that a replacement controller needs.

It complements the ledger, which records only what has happened. It contains none of Keepstep's secrets.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from keepstep.agent.control.failover import ENTRIES_FILE, FAILOVER_STATE_FILE
from keepstep.config.policy_file import write_policy
from keepstep.core.failover.election import Quorum
from keepstep.core.policy.rules import Policy
from keepstep.errors import UsageError
from keepstep.inputs.documents import parse_json
from keepstep.inputs.files import read_text
from keepstep.inputs.limits import MAX_FAILOVER_STATE_BYTES
from keepstep.wire.codec import as_json, stored_job_spec
from keepstep.wire.messages import JobSpec


@dataclass(frozen=True, slots=True, kw_only=True)
class FailoverState:
    """The failover state as read by the elected node.

    Attributes:
        quorum: The failover membership, with this node as the leader.
        policy: The health policy as TOML.
        embedded_node: The node whose agent ran in the previous controller's process, if any.
        advertise: This node's address.
        port: The port on which the previous controller listened.
        gone_since_s: The time of the last contact with it, on this machine's monotonic clock.
        topology: The content of the fleet monitor's topology file, if any.
    """

    quorum: Quorum
    spec: JobSpec
    settings: Mapping[str, str]
    policy: str
    embedded_node: str
    advertise: str
    port: int
    gone_since_s: float
    entries: Path
    topology: str | None = None


def build_failover_state(
    spec: JobSpec,
    settings: Mapping[str, str],
    policy: Policy,
    *,
    embedded_node: str,
    port: int,
    topology: str | None = None,
) -> dict[str, Any]:
    """Return the controller's part of the failover state as JSON values. See `FailoverState`."""
    return {
        "spec": as_json(spec),
        "settings": dict(settings),
        "policy": write_policy(policy),
        "beside": embedded_node,
        "port": port,
        **({} if topology is None else {"topology": topology}),
    }


def read_failover_state(folder: Path) -> FailoverState:
    """Read the failover state that this node's agent wrote. Raises UsageError."""
    try:
        text = read_text(folder / FAILOVER_STATE_FILE, limit_bytes=MAX_FAILOVER_STATE_BYTES)
        raw = parse_json(text, FAILOVER_STATE_FILE)
        kit = raw["kit"]
        spec = stored_job_spec(kit["spec"])
        if not isinstance(spec, JobSpec):
            raise ValueError("invalid job spec")
        return FailoverState(
            quorum=Quorum(seat=raw["seat"], term=int(raw["term"]), seats=tuple(raw["seats"])),
            spec=spec,
            settings=dict(kit["settings"]),
            policy=str(kit["policy"]),
            embedded_node=str(kit["beside"]),
            advertise=str(raw["advertise"]),
            port=int(kit["port"]),
            gone_since_s=float(raw["gone_since_s"]),
            entries=folder / ENTRIES_FILE,
            topology=str(kit["topology"]) if "topology" in kit else None,
        )
    except (UsageError, ValueError, KeyError, TypeError) as error:
        raise UsageError(f"{folder} has no usable failover state: {error}") from None
