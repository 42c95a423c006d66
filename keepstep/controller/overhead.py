"""Combines the nodes' measurements into the job's overhead.

Ranks wait for each other in every step. They all take their snapshots and write their mirrors at once, so the job
is delayed by the rank that needs longest. A drill pauses one rank at a time, so the pauses of all ranks add up.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from keepstep.core.launch import TRANSPARENT
from keepstep.core.overhead import OverheadTimed, format_overhead, shown_advice, with_added_time

# The costliest node is chosen anew for each window, because ranks move. A window needs both of these.
WINDOW_STEPS, WINDOW_S = 10, 10.0
ADVICE_OVERHEAD = 0.05
ADVICE_STEP_S = 0.2
# The first drills come at the start, so their share of a younger job says nothing about their cost.
DRILL_ADVICE_AFTER_S = 3600.0

_FOR_MIRRORS = (
    "mirrors. Give each shard a replica on another node (HSDP), which --redundancy auto does not mirror, "
    "use --redundancy local if they cross the network, or rely on checkpoints with --redundancy off"
)
_FOR_DRILLS = "drills. Raise --drill-interval"
_FOR_COLLECTIVES = "collectives. Issue fewer and larger ones, as with larger microbatches or buckets"
_FOR_SNAPSHOTS = (
    "snapshots, which check every object and tensor of the script. Accumulate gradients over more batches, or "
    "use model-aware mode"
)
_FOR_STATE_RECORDS = "snapshots of the registered state. Register less per-rank state, or accumulate gradients over more batches"


class JobOverhead:
    """The overhead since this controller started. A report takes constant time on average, at any job size.

    Args:
        protection_mode: Returns the mode that the script has chosen.
        log_line: Gets the advice, once.
    """

    def __init__(
        self, protection_mode: Callable[[], str | None], log_line: Callable[[str, str], None]
    ) -> None:
        self._protection_mode = protection_mode
        self._log_line = log_line
        self._closed = OverheadTimed()  # the sum of all earlier windows
        self._window: dict[str, OverheadTimed] = {}  # by node
        self._remedy: str | None = None
        self._has_logged = False

    def add(self, node: str, timed: OverheadTimed) -> OverheadTimed | None:
        """Count a node's report. Returns the window that this has ended, if any."""
        if not timed.is_plausible:
            return None
        # A window ends only when a full node reports again, because the others have reported their part by then.
        so_far = self._window.get(node)
        ended = None
        if so_far is not None and so_far.steps >= WINDOW_STEPS and so_far.steps_s >= WINDOW_S:
            ended = self._close_window()
            so_far = None
        self._window[node] = timed if so_far is None else so_far + timed
        return ended

    def body(self) -> dict[str, Any] | None:
        """Return the key `overhead` of the status, which is None until a step has been measured."""
        total = self._closed + OverheadTimed.of_concurrent(self._window.values())
        if not total.steps:
            return None
        measured = {
            "share": total.share,
            "by_cause": {
                cause: min(1.0, time_s / total.steps_s) for cause, time_s in total.by_cause_s.items()
            },
            "step_s": total.steps_s / total.steps,
            "steps": total.steps,
            "advice": self._advice(total),
        }
        return with_added_time(measured)

    def _close_window(self) -> OverheadTimed:
        latest = OverheadTimed.of_concurrent(self._window.values())
        is_first = not self._closed.steps
        self._closed += latest
        self._window = {}
        # The first steps have checks that are not repeated.
        self._remedy = None if is_first else self._choose_remedy(latest)
        if self._remedy is not None and not self._has_logged:
            self._has_logged = True
            self._log_line(shown_advice(str(self._advice(self._closed))), "warning")
        return latest

    def _choose_remedy(self, latest: OverheadTimed) -> str | None:
        """Name the main cause and a cheaper set-up, if the whole job's overhead is high and the latest one is too."""
        total = self._closed
        if total.steps_s < DRILL_ADVICE_AFTER_S:
            total = replace(total, drill_s=0.0)
        # Most windows have no drill, so each is charged with the average.
        latest = replace(latest, drill_s=total.drill_s * latest.steps_s / total.steps_s)
        is_low = min(total.overhead, latest.overhead) <= ADVICE_OVERHEAD
        if is_low or total.steps_s / total.steps <= ADVICE_STEP_S:
            return None
        if total.drill_s > max(total.snapshot_s, total.mirror_s, total.collective_s):
            return _FOR_DRILLS
        if total.collective_s > max(total.snapshot_s, total.mirror_s):
            return _FOR_COLLECTIVES
        if total.mirror_s > total.snapshot_s:
            return _FOR_MIRRORS
        return _FOR_SNAPSHOTS if self._protection_mode() == TRANSPARENT else _FOR_STATE_RECORDS

    def _advice(self, total: OverheadTimed) -> str | None:
        if self._remedy is None:
            return None
        return f"Keepstep adds {format_overhead(total.overhead)} to the step time, mostly for {self._remedy}"
