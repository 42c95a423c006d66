"""Steers a script that runs alone to a commit point at which a snapshot can be restored.

Usually that is the script's first commit point. If the rank has since entered another training phase or built
objects that no snapshot can hold, the warm-up restores a waypoint and runs the segment that follows it.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from keepstep.transparent import sandbox
from keepstep.transparent.capture import Captured, CommitPoint, ScriptState, StepInputs
from keepstep.transparent.problems import RestoreError
from keepstep.transparent.process import compiler_loading
from keepstep.transparent.records import CommitRecord, CommitState, Waypoint
from keepstep.transparent.snapshot import Image, decode

MAX_STEPS_WITHOUT_WAYPOINT = 16


@dataclass(frozen=True, slots=True)
class Restored:
    """The script's state was replaced, so `optimizer.step()` must go on with `inputs`.

    It makes no update, unless `update_due`: the tensors are then as they were before it.
    """

    inputs: StepInputs
    update_due: bool = False
    inexact_reason: str = ""  # how the restored state differs from the snapshot


class WarmUp:
    """The progress of one warm-up. At each commit point, call `arrive`, and then `restore` or `continue_towards`."""

    def __init__(self, script: ScriptState) -> None:
        self.waypoint: Waypoint | None = None  # at which the running segment began
        self._script = script
        self._step = -1  # the commit point of the original run at which the script seems to be
        self._site = ""
        self._visited: set[int] = set()  # waypoints, by step
        self._steps_without_waypoint = 0
        self._image: tuple[CommitState, Image] | None = None
        self._obstacles: tuple[Image, list[str]] | None = None  # of this commit point

    def arrive(self, point: CommitPoint) -> Captured:
        """Capture this process's own state, which a restore is matched against."""
        self._step = self._step + 1
        self._obstacles = None
        compiler_loading.publish_compiler_settings()
        self._script.collectives.await_tasks()
        captured = self._script.capture(point, self._step)
        self._site = captured.state.site
        return captured

    def obstacles(self, state: CommitState) -> list[str]:
        """Return why `state` cannot be restored at this commit point."""
        if state.site != self._site:
            return ["the script is at another call of optimizer.step()"]
        image = self._decoded(state)
        if self._obstacles is None or self._obstacles[0] is not image:
            self._obstacles = (image, self._script.heap.obstacles(image))
        return self._obstacles[1]

    def restore(self, point: CommitPoint, state: CommitState, *, final: bool = True) -> Restored:
        """Take on `state`, which must have no obstacles. Raises RestoreError."""
        inputs, inexact_reason = self._script.restore(point, state, self._decoded(state), final=final)
        self._step = state.step
        self._image = None
        self._obstacles = None
        return Restored(inputs, inexact_reason=inexact_reason)

    def restore_in_place(self, point: CommitPoint, state: CommitState) -> None:
        """Take on `state` like a waypoint, but stay at this commit point. Call `capture_again` before the next restore."""
        sandbox.reveal()
        self.restore(point, state, final=False)

    def capture_again(self, point: CommitPoint) -> None:
        self._obstacles = None
        self._script.capture(point, self._step)

    def is_within_one_step(self, record: CommitRecord) -> bool:
        """Return whether `record`, or the commit point before it, can be restored here."""
        if not self.obstacles(record.state):
            return True
        waypoint = self._next_waypoint(record)
        return waypoint is not None and waypoint.start.step == record.state.step - 1

    def _next_waypoint(self, record: CommitRecord) -> Waypoint | None:
        """Return the earliest waypoint that starts here and brings the script closer to `record`."""
        waypoints = record.route.waypoints
        ahead = [waypoint for waypoint in waypoints if waypoint.start.step not in self._visited]
        # A site that is seldom reached may have been passed on the way to later waypoints.
        returning = [
            waypoint for waypoint in waypoints if waypoint.leads_to == record.state.site != self._site
        ]
        return next((waypoint for waypoint in ahead or returning if not self.obstacles(waypoint.start)), None)

    def continue_towards(self, point: CommitPoint, record: CommitRecord) -> Restored | None:
        """Prepare the next segment. Returns None if the script must apply its update as usual.

        Raises:
            RestoreError: If the script does not seem to get any closer to `record`.
        """
        waypoint = self.waypoint = self._next_waypoint(record)
        if waypoint is None or waypoint.start.step in self._visited:
            self._steps_without_waypoint += 1
            if self._steps_without_waypoint > MAX_STEPS_WITHOUT_WAYPOINT:
                raise RestoreError("; ".join(self.obstacles(record.state)[:3]))
        if waypoint is None:
            # An object that seems to be missing may exist here, in a library from which the script took it later.
            # A warm-up has no census, so its captures include that library's global only from now on.
            self._script.heap.adopt_roots_of(self._decoded(record.state))
            self._script.collectives.load_results(b"")
            return None
        start = waypoint.start
        self._visited.update(
            other.start.step for other in record.route.waypoints if other.start.step <= start.step
        )
        restored = None
        if start.step != self._step:
            sandbox.reveal()  # a later phase may read what an earlier one has written
            # The waypoint may be from an earlier job, and the time between the jobs must not count.
            restored = self.restore(point, replace(start, clocks=record.state.clocks), final=False)
        self._script.collectives.load_results(waypoint.results)
        return restored

    def _decoded(self, state: CommitState) -> Image:
        if self._image is None or self._image[0].heap != state.heap:
            self._image = (state, decode(state.heap))
        return self._image[1]
