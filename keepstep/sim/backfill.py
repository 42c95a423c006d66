"""Fill jobs in the virtual cluster, and the promise about them: no worker is given a rank beside one.

Half of the stories of seeds have some. They start, end by themselves or when told, and are lost with their node.
"""

from __future__ import annotations

from functools import partial
from random import Random

from keepstep.core.actions import StartBackfill, StopBackfill
from keepstep.core.events import BackfillAdded, BackfillEnded
from keepstep.core.types import Generation
from keepstep.sim import api
from keepstep.sim.event_queue import Channel
from keepstep.sim.invariants import Violation

MOST = 3


class Fills:
    """What runs where. `queue` draws from a generator of its own: the stories stay as they are."""

    def __init__(self, cluster: api.Cluster) -> None:
        self._cluster = cluster
        self._rng = Random(cluster.story.seed ^ 0xF111)
        self._runs: dict[tuple[str, int], tuple[int, int]] = {}  # (node, slot) -> fill, run
        self._members: set[int] = set()
        self.started = 0

    def queue(self) -> None:
        """Somebody adds some, at moments of the first second or later."""
        if self._rng.random() < 0.5 and not self._cluster.story.cues:
            for number in range(self._rng.randint(1, MOST)):
                event = BackfillAdded(
                    command=("job", str(number)), directory="", priority=self._rng.randint(-1, 1)
                )
                after_s = self._rng.random() * self._rng.choice((1.0, 5.0))
                self._cluster.agenda.after(after_s, partial(self._add, event))

    def _add(self, event: BackfillAdded) -> None:
        if self._cluster.controller is not None:  # else whoever asks is told that nobody answers
            self._cluster.hear(event)

    def known(self, node: str) -> dict[int, int]:
        """What a node's agent says when it connects."""
        return {fill: run for (at, _), (fill, run) in self._runs.items() if at == node}

    def carry_out(self, action: StartBackfill | StopBackfill) -> None:
        """At the agent, as soon as it hears of it."""
        cluster = self._cluster
        if isinstance(action, StartBackfill):
            here = action.node, action.slot
            if here in self._runs:
                raise Violation(f"fill job {action.fill} starts on {here}, where {self._runs[here]} runs")
            self._runs[here] = action.fill, action.run
            self.started += 1
            if self._rng.random() < 0.3:
                lasts_s = 10.0 * self._rng.random()
                cluster.agenda.after(lasts_s, partial(self._end, here, action.fill, action.run, 0))
            return
        run = action.fill, action.run
        place = next((at for at, here in self._runs.items() if at[0] == action.node and here == run), None)
        if place is not None:
            cluster.agenda.after(self._rng.random(), partial(self._end, place, *run, -15))
            return
        self._tell(action.node, BackfillEnded(fill=action.fill, run=action.run, status=None))

    def _end(self, place: tuple[str, int], fill: int, run: int, status: int) -> None:
        if self._runs.get(place) == (fill, run):
            del self._runs[place]
            self._cluster.tell(f"fill job {fill} has left {place}")
            self._tell(place[0], BackfillEnded(fill=fill, run=run, status=status))

    def _tell(self, node: str, event: BackfillEnded) -> None:
        cluster = self._cluster
        if cluster.reach.away(node):
            cluster.reach.hold(node, lambda: cluster.hear(event))
        elif node in cluster.channels:
            cluster.deliver(event, Channel(cluster.agenda))

    def lose(self, node: str) -> None:
        """The machine is gone, or nobody can say what runs there."""
        for place in [place for place in self._runs if place[0] == node]:
            del self._runs[place]

    def check(self, generation: Generation) -> None:
        """A map is written down: whoever is new in it has its slot for itself."""
        for number in set(generation.members) - self._members:
            worker = self._cluster.workers[number]
            if (run := self._runs.get((worker.node, worker.slot))) is not None:
                raise Violation(f"worker {number} is given a rank beside fill job {run[0]}")
        self._members.update(generation.members)
