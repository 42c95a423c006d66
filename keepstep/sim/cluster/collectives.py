"""Simulated communication within one generation: rendezvous, votes, collectives and state transfers.

A collective completes when every rank has contributed. As on a real network, each rank then independently
sees success, failure or nothing.
"""

from __future__ import annotations

from keepstep.core.types import Generation, Vote
from keepstep.core.worker.phase import WorkerPhase
from keepstep.core.worker.recovery_plan import compute_plan
from keepstep.sim.cluster import api
from keepstep.sim.invariants import Violation

FAILURE_SEEN = 0.9  # otherwise a member sees nothing and blocks until it is interrupted
FAILURE_AFTER_COMPLETION = 0.5
CONNECT_TIMEOUT_S = 15.0


class Communicator:
    """The store and the connections of one generation."""

    def __init__(self, cluster: api.ClusterApi, generation: Generation) -> None:
        self.cluster = cluster
        self.generation = generation
        self.arrived: dict[int, api.WorkerApi] = {}
        self.left: set[int] = set()
        self.votes: dict[int, Vote] = {}
        self.contributed: dict[tuple[str, int], dict[int, int]] = {}
        # Blocked worker -> its token when it started to wait.
        self.waiting: dict[int, int] = {}
        self.serving: dict[int, api.WorkerApi] = {}
        self.receiving: dict[int, tuple[int, ...]] = {}
        # (plan, step) -> sources whose targets hold that step.
        self.holding: dict[tuple[int, int], set[int]] = {}

    @property
    def broken(self) -> bool:
        """Whether a member has left. After the vote, migration sources do not count: they no longer
        communicate.
        """
        voted = len(self.votes) == len(self.generation.members)
        return bool(self.left - self.generation.donors.keys() if voted else self.left)

    # ---- joining and leaving --------------------------------------------------------------------

    def arrive(self, worker: api.WorkerApi) -> None:
        self.arrived[worker.number] = worker
        self._wait(worker)
        self.cluster.later(worker, CONNECT_TIMEOUT_S, lambda: worker.connect_timed_out(self))
        if len(self.arrived) == len(self.generation.members):
            for member in list(self.arrived.values()):
                self._deliver(member, member.connected)

    def leave(self, worker: api.WorkerApi) -> None:
        """Remove a worker that died or closed its connections. Workers that wait for it may see a failure."""
        if worker.number not in self.arrived or worker.number in self.left:
            return
        self.left.add(worker.number)
        self.waiting.pop(worker.number, None)
        self.serving.pop(worker.number, None)
        for number in list(self.waiting):
            if self.broken or number in self.receiving:
                self._may_fail(self.arrived[number])

    def fail_one(self, worker: api.WorkerApi) -> None:
        """Break a worker's connection although no process died."""
        self._may_fail(worker, certain=True)

    def _may_fail(self, worker: api.WorkerApi, certain: bool = False) -> None:
        if certain or self.cluster.chance(FAILURE_SEEN):
            token = worker.token
            self.cluster.later(worker, self.cluster.delay(0.05), lambda: worker.saw_failure(self, token))

    def _wait(self, worker: api.WorkerApi) -> None:
        self.waiting[worker.number] = worker.token
        if self.broken:
            self._may_fail(worker)

    def _deliver(self, worker: api.WorkerApi, success: object) -> None:
        token = self.waiting.get(worker.number)
        if token is None:
            return  # it failed or left before the others arrived

        def deliver() -> None:
            if worker.token != token or worker.number in self.left:
                return
            if self.broken and self.cluster.chance(FAILURE_AFTER_COMPLETION):
                if self.cluster.chance(FAILURE_SEEN):
                    worker.saw_failure(self, token)
                return
            self.waiting.pop(worker.number, None)
            success(self)  # type: ignore[operator]

        self.cluster.later(worker, self.cluster.delay(0.02), deliver)

    # ---- votes ----------------------------------------------------------------------------------

    def vote(self, worker: api.WorkerApi, vote: Vote) -> None:
        self.votes[worker.number] = vote
        self._wait(worker)
        if len(self.votes) == len(self.generation.members):
            if compute_plan(tuple(self.votes.values())).target is None:
                self.cluster.invariants.rolled_back(self.generation.number, self.arrived.values())
            for member in list(self.arrived.values()):
                self._deliver(member, member.votes_counted)

    # ---- collectives ----------------------------------------------------------------------------

    def contribute(self, worker: api.WorkerApi, kind: str, step: int, value: int = 0) -> None:
        """Contribute to the "gradients" or "gate" (commit barrier) collective of `step`. A barrier returns
        the maximum.
        """
        contributions = self.contributed.setdefault((kind, step), {})
        if worker.number in contributions:
            raise Violation(f"worker {worker.number} computed step {step} twice in one generation")
        contributions[worker.number] = value
        self._wait(worker)
        if len(contributions) == len(self.generation.ranks):
            result = max(contributions.values())
            for number in self.generation.ranks:
                member = self.arrived[number]
                if kind == "gate":
                    self._deliver(member, lambda communicator, m=member: m.barrier_passed(result))
                else:
                    self._deliver(member, member.gradients_completed)

    # ---- state transfers ------------------------------------------------------------------------

    def serve(self, worker: api.WorkerApi) -> None:
        self.serving[worker.number] = worker
        for target, sources in list(self.receiving.items()):
            if worker.number in sources:
                self._copy(worker, self.arrived[target])

    def receive(self, worker: api.WorkerApi, sources: tuple[int, ...]) -> None:
        self.receiving[worker.number] = sources
        self._wait(worker)
        ready = [number for number in sources if number in self.serving]
        if ready:
            self._copy(self.serving[ready[0]], worker)

    def _copy(self, source: api.WorkerApi, target: api.WorkerApi) -> None:
        del self.receiving[target.number]
        token = target.token

        def whole() -> bool:
            # As in the trainer, a target that has reported a failure abandons the transfer.
            copying = target.machine.phase is WorkerPhase.RECEIVE
            return copying and target.token == token and target.number not in self.left

        def first_byte() -> None:
            if whole():
                target.copy_started()
                self.cluster.later(target, self.cluster.delay(0.1), last_byte)

        def last_byte() -> None:
            if not whole():
                return
            if source.number in self.left or not source.alive:
                target.saw_failure(self, token)
                return
            self.waiting.pop(target.number, None)
            target.copy_completed(source)

        self.cluster.later(target, self.cluster.delay(0.02), first_byte)
