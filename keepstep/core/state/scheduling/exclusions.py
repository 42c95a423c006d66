"""State of the machines that jobs avoid. The rules are in `keepstep.core.job.scheduling.exclusions`."""

from __future__ import annotations

from dataclasses import dataclass, field

from keepstep.core.types import Exclusion

EXCLUSION = "an exclusion"  # the requester of a drain; stored in ledgers
REPLACEMENT_INFIX = "-job"  # a replacement node is named after its machine and its scheduler's job


def machine_of(node: str) -> str:
    """Return the scheduler's name of a node, such as n3 for the replacement node n3-job812."""
    machine, _, job = node.rpartition(REPLACEMENT_INFIX)
    return machine if machine and job.isdecimal() else node


@dataclass(slots=True, kw_only=True)
class Exclusions:
    """The record of excluded machines, as this job last heard of it.

    Attributes:
        avoided: The nodes that are drained only because their machine was excluded when they joined.
    """

    by_machine: dict[str, Exclusion] = field(default_factory=dict)
    avoided: set[str] = field(default_factory=set)

    def drain_ended(self, node: str) -> None:
        self.avoided.discard(node)
