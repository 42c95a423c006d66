"""A model of a GPU as a queue of kernels with known durations. It turns a host's launch times into step times.

The host runs ahead of the queue, so its time lengthens a step only while the queue is empty.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterable, Sequence
from typing import NamedTuple

# The shares of a step's device time. Backward computes twice as much as forward.
UPDATE_SHARE = 0.004
FORWARD_SHARE = (1 - UPDATE_SHARE) / 3
BACKWARD_SHARE = 2 * FORWARD_SHARE


class Launch(NamedTuple):
    """Work that the host adds to the queue.

    Attributes:
        host_s: The host's time since the step began, without its waits for the queue.
        is_awaited: Whether the host then waits until the queue is empty.
    """

    host_s: float
    kernel_s: float
    is_awaited: bool = False


class HostStep(NamedTuple):
    """One rank's step, from the end of one backward pass to the end of the next. The queue is empty at both.

    Attributes:
        slept_s: How long the rank slept in `optimizer.step()`.
        times_s: The host's time at the launch of the update, of each block's forward pass, of each block's backward
            pass, and at the step's end.
    """

    slept_s: float
    times_s: Sequence[float]


class Slowdown(NamedTuple):
    """What a job's steps take in addition to those of a baseline.

    Attributes:
        added: The mean, as a fraction of the baseline's mean. A rare stall counts with its whole length.
        slowest_s: That of the slowest step, beyond the baseline's median.
    """

    added: float
    slowest_s: float


def drained_s(launches: Iterable[Launch]) -> float:
    """Return when the last kernel ends, if the queue is empty at first."""
    free_s = 0.0
    waited_s = 0.0
    for launch in launches:
        launched_s = launch.host_s + waited_s
        free_s = max(free_s, launched_s) + launch.kernel_s
        if launch.is_awaited:
            waited_s += free_s - launched_s
    return free_s


def job_step_s(ranks: Sequence[HostStep], device_s: float) -> float:
    """Return the duration of a step whose kernels take `device_s`. It ends with that of the slowest rank."""
    # A rank also sleeps while it waits for a slower one, whose time already counts.
    slept_s = max(0.0, min(rank.slept_s for rank in ranks))
    return slept_s + max(drained_s(_launches(rank, device_s)) for rank in ranks)


def slowdown(steps_s: Sequence[float], baseline_s: Sequence[float]) -> Slowdown:
    return Slowdown(
        added=statistics.fmean(steps_s) / statistics.fmean(baseline_s) - 1,
        slowest_s=max(steps_s) - statistics.median(baseline_s),
    )


def _launches(step: HostStep, device_s: float) -> list[Launch]:
    blocks = (len(step.times_s) - 2) // 2
    shares = [UPDATE_SHARE, *[FORWARD_SHARE / blocks] * blocks, *[BACKWARD_SHARE / blocks] * blocks, 0.0]
    return [Launch(host_s, share * device_s) for host_s, share in zip(step.times_s, shares, strict=True)]
