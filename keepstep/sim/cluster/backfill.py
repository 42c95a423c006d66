"""Simulated backfill jobs, and the invariant that no worker gets a rank on a slot where one runs.

Half of the random scenarios have backfill jobs. They exit on their own or when stopped, and are lost with
their node.
"""

from __future__ import annotations

from functools import partial
from random import Random

from keepstep.core.actions import StartBackfill, StopBackfill
from keepstep.core.events import BackfillAdded, BackfillEnded
from keepstep.core.types import Generation
from keepstep.sim.cluster import api
from keepstep.sim.event_queue import DelayedChannel
from keepstep.sim.invariants import Violation

MAX_JOBS = 3


class BackfillJobs:
    """Tracks running backfill jobs. Uses its own random generator, so that it does not perturb the scenario."""

    def __init__(self, cluster: api.ClusterApi) -> None:
        self._cluster = cluster
        self._rng = Random(cluster.scenario.seed ^ 0xF111)
        self._runs: dict[tuple[str, int], tuple[int, int]] = {}  # (node, slot) -> (job, run)
        self._members: set[int] = set()
        self.started = 0

    def queue(self) -> None:
        """Schedule random backfill submissions within the first five seconds."""
        if self._rng.random() < 0.5 and not self._cluster.scenario.cues:
            for number in range(self._rng.randint(1, MAX_JOBS)):
                event = BackfillAdded(
                    command=("job", str(number)), directory="", priority=self._rng.randint(-1, 1)
                )
                after_s = self._rng.random() * self._rng.choice((1.0, 5.0))
                self._cluster.event_queue.after(after_s, partial(self._add, event))

    def _add(self, event: BackfillAdded) -> None:
        if self._cluster.controller is not None:  # otherwise the request fails
            self._cluster.dispatch(event)

    def known(self, node: str) -> dict[int, int]:
        """Return the running backfill jobs that a node's agent reports when it connects."""
        return {fill: run for (at, _), (fill, run) in self._runs.items() if at == node}

    def execute(self, action: StartBackfill | StopBackfill) -> None:
        """Execute an action on the agent."""
        cluster = self._cluster
        if isinstance(action, StartBackfill):
            here = action.node, action.slot
            if here in self._runs:
                raise Violation(
                    f"backfill job {action.fill} started on {here}, where {self._runs[here]} is running"
                )
            self._runs[here] = action.fill, action.run
            self.started += 1
            if self._rng.random() < 0.3:
                lasts_s = 10.0 * self._rng.random()
                cluster.event_queue.after(lasts_s, partial(self._end, here, action.fill, action.run, 0))
            return
        run = action.fill, action.run
        place = next((at for at, here in self._runs.items() if at[0] == action.node and here == run), None)
        if place is not None:
            cluster.event_queue.after(self._rng.random(), partial(self._end, place, *run, -15))
            return
        self._report(action.node, BackfillEnded(fill=action.fill, run=action.run, status=None))

    def _end(self, place: tuple[str, int], fill: int, run: int, status: int) -> None:
        if self._runs.get(place) == (fill, run):
            del self._runs[place]
            self._cluster.log(f"backfill job {fill} exits on {place}")
            self._report(place[0], BackfillEnded(fill=fill, run=run, status=status))

    def _report(self, node: str, event: BackfillEnded) -> None:
        cluster = self._cluster
        if cluster.reachability.away(node):
            cluster.reachability.hold(node, lambda: cluster.dispatch(event))
        elif node in cluster.channels:
            cluster.deliver(event, DelayedChannel(cluster.event_queue))

    def lose(self, node: str) -> None:
        """Forget the backfill jobs of a node whose machine or agent has died."""
        for place in [place for place in self._runs if place[0] == node]:
            del self._runs[place]

    def check(self, generation: Generation) -> None:
        """Check that no new member of a persisted generation shares its slot with a backfill job."""
        for number in set(generation.members) - self._members:
            worker = self._cluster.workers[number]
            if (run := self._runs.get((worker.node, worker.slot))) is not None:
                raise Violation(f"worker {number} got a rank on the slot of backfill job {run[0]}")
        self._members.update(generation.members)
