"""Counts the paths that this worker's data has taken, for the script of `keepstep doctor --gpu`. No decision uses it."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(slots=True, kw_only=True)
class WorkerCounters:
    """Facts about this process. Any thread may write them.

    Attributes:
        pin_error: Why a mirror's memory could not be pinned.
        mirror_tcp_reason: Why a mirror on this node was written or read over TCP.
        has_transfer_fallen_back: Whether a state transfer over NCCL has failed, so that TCP was used.
        pinned_bytes: The memory of mirrors that has been pinned.
        mirrored_bytes: What mirrors have acknowledged since `start_interval`.
        network_s: The time in that interval in which a request to a mirror was on its way over TCP.
        drill_s: The time in that interval in which a drill kept this rank from training.
    """

    pin_error: str = ""
    mirror_tcp_reason: str = ""
    has_transfer_fallen_back: bool = False
    pinned_bytes: int = 0
    mirrored_bytes: int = 0
    network_s: float = 0.0
    drill_s: float = 0.0

    def start_interval(self) -> None:
        self.mirrored_bytes = 0
        self.network_s = 0.0
        self.drill_s = 0.0


COUNTERS = WorkerCounters()
