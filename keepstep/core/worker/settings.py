"""The settings that every worker of a job receives, and their defaults."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import Any, Literal

from keepstep.core.checkpoints.types import CheckpointSpec


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerSettings:
    """The part of `RunOptions`, `JobSpec` and `Welcome` that passes from the command line to the workers.

    They inherit these fields, which keeps a stored `JobSpec` flat. To add a flag for workers, add a field here
    and a `Setting` that names it as its `worker_field`.

    Attributes:
        mode: With "observe", collective failures reach the script as they would without Keepstep.
        record_bytes: The largest state record that is stored inline.
        record_ack_s: How long the commit barrier waits for the backup node to acknowledge a state record.
        replica_check_steps: All replicated state is compared within this many steps. 0 disables the check.
        drill_interval_s: The time between drills in transparent mode. 0 turns them off.
        hang_timeout_s: See `HangConfig`.
        timeouts: Seconds by name, overriding the defaults in `keepstep.core.timeouts`.
        state_transport: How GPU state is copied between workers.
        redundancy: The job's `--redundancy`. `Announce.mirrors` says which ranks are mirrored.
        on_nan: With "retry", a step whose gradients hold NaN is repeated instead of committed.
        checkpoints: None if the job saves no checkpoints.
    """

    mode: Literal["run", "observe"] = "run"
    record_bytes: int = 4 << 20
    record_ack_s: float = 0.2
    replica_check_steps: int = 100
    drill_interval_s: float = 3600.0
    hang_timeout_s: float | None = None
    timeouts: Mapping[str, float] = field(default_factory=dict)
    state_transport: Literal["auto", "nccl", "tcp"] = "auto"
    redundancy: Literal["auto", "local", "mirror", "off"] = "auto"
    on_nan: Literal["warn", "retry"] = "warn"
    checkpoints: CheckpointSpec | None = None

    def worker_settings(self) -> dict[str, Any]:
        """Return these fields, without those of a subclass, as arguments for the next class on their way."""
        return {setting.name: getattr(self, setting.name) for setting in fields(WorkerSettings)}


WORKER_DEFAULTS = WorkerSettings()
