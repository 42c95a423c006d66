"""Events about the ranks' progress, backups and mirrors."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

from keepstep.core.message import AgentEvent, Event, ResentEvent, WorkerEvent, message


@message("Progressed")
class Progressed(Event):
    """A worker's periodic progress report."""

    worker: int
    generation: int
    step: int
    published: int


@message("NodeProgressed")
class NodeProgressed(AgentEvent):
    """A node's periodic progress report.

    `steps` maps each worker that advanced to its committed steps. `published` is the highest value on the
    node.
    """

    node: str
    generation: int
    published: int
    steps: Mapping[int, int]


@message("KeeperMissed")
class BackupMissed(WorkerEvent):
    """A worker committed a step whose state record no backup node acknowledged. Sent once per outage."""

    worker: int
    reason: str


@message("KeeperRegained")
class BackupRegained(WorkerEvent):
    """A backup node is acknowledging a worker's state records again."""

    worker: int


@message("MirrorChanged")
class MirrorChanged(ResentEvent):
    """The condition of a rank's mirror changed.

    Attributes:
        node: The assigned node.
        covered_on: The node whose mirror reaches the rank's last committed step, or empty if none does. It is
            the previous node while a new mirror is being built, or if the worker stays there after a `failure`.
        failure: "unreachable" if `node` does not acknowledge in time, "refused" if it has too little memory, or
            "unsupported" if the rank's state cannot be mirrored. `reason` has the details.
        memory_bytes: The most that the mirror holds.
        step_bytes: The traffic per step.
        interval: The steps in which the whole state is refreshed. 1 is a full snapshot per step.
        required: The rank has state that its replicas lack, and needs a mirror from now on.
        delay_percent: How much longer a step takes because it waits for the mirror. 0 unless that exceeds 5%.
        bytes_per_s: The rate of sending during that measurement.
        step_s: The duration of a step in it, including the wait. 0 until `node` has been measured.
        network: "slow" if a lack of bandwidth keeps causing the delay, or "slow_at_first" if it has done so in the
            few steps that were measured yet.
    """

    worker: int
    rank: int
    node: str
    covered_on: str = ""
    failure: Literal["", "unreachable", "refused", "unsupported"] = ""
    reason: str = ""
    memory_bytes: int = 0
    step_bytes: int = 0
    interval: int = 0
    required: bool = False
    delay_percent: int = 0
    bytes_per_s: int = 0
    step_s: float = 0.0
    network: Literal["", "slow_at_first", "slow"] = ""


@message("RereadingEstimated")
class RereadingEstimated(ResentEvent):
    """How long a restore of the rank's last snapshot would read data again, or 0 if that is negligible.

    Attributes:
        source: The loader or reader that takes the longest.
        reason: Why no later state of it is saved, or empty.
    """

    worker: int
    seconds: float
    source: str = ""
    reason: str = ""


@message("RereadingProgressed")
class RereadingProgressed(ResentEvent):
    """A worker has begun, advanced or ended the reading of `source` up to a restored position.

    Attributes:
        done: The batches, examples or rows that it has read, of `total`.
        seconds: How long that has taken.
    """

    worker: int
    source: str
    done: int
    total: int
    seconds: float
    is_over: bool = False
