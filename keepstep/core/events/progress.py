"""Events about the ranks' progress, backups and mirrors."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True, slots=True, kw_only=True)
class Progressed:
    """A worker's periodic progress report."""

    worker: int
    generation: int
    step: int
    published: int


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeProgressed:
    """A node's periodic progress report.

    `steps` maps each worker that advanced to its committed steps. `published` is the highest value on the
    node.
    """

    node: str
    generation: int
    published: int
    steps: Mapping[int, int]


@dataclass(frozen=True, slots=True, kw_only=True)
class BackupMissed:
    """A worker committed a step whose state record no backup node acknowledged. Sent once per outage."""

    worker: int
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class BackupRegained:
    """A backup node is acknowledging a worker's state records again."""

    worker: int


@dataclass(frozen=True, slots=True, kw_only=True)
class MirrorChanged:
    """The condition of a rank's mirror changed.

    Attributes:
        node: The assigned node, to which the worker writes.
        covered_on: The node whose mirror reaches the rank's last committed step, or empty if none does. It is
            the previous node while a new mirror is being built.
        failure: "unreachable" if `node` does not acknowledge in time, "refused" if it has too little memory, or
            "unsupported" if the rank's state cannot be mirrored. `reason` has the details.
        memory_bytes: The most that the mirror holds.
        step_bytes: The traffic per step.
        interval: The steps in which the whole state is refreshed. 1 is a full snapshot per step.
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
