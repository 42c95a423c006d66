"""A simulated cluster in which nothing fails: processes pause, links go down and come back, and commits are slow.

Its invariant is that no step and no job is lost. To print a seed's trace: `python -m tests.sim.disturbances SEED`.
"""

from __future__ import annotations

import sys
from collections import deque
from dataclasses import replace
from functools import partial
from random import Random
from unittest import mock

from keepstep.core.actions import DropAgent, Persist, Probe
from keepstep.core.events import (
    HeartbeatMissed,
    HeartbeatResumed,
    ProbeAnswered,
    WorkerContinued,
    WorkerSuspected,
)
from keepstep.core.job.machine import JobMachine
from keepstep.core.timeouts import RULES
from keepstep.sim.cluster import collectives
from keepstep.sim.cluster.cluster import Cluster
from keepstep.sim.cluster.faults import wake
from keepstep.sim.cluster.mirrors import MirrorStores
from keepstep.sim.cluster.nodes import joined, resend_reports
from keepstep.sim.cluster.scenario import WORLDS, Scenario
from keepstep.sim.event_queue import DelayedChannel
from keepstep.sim.invariants import Violation

KINDS = ("pause", "pause of all ranks", "frozen node", "link outage", "switch outage")
STEPS = 40
MIRROR_TIMEOUT_S = 3.0  # shorter than the real one, so that it can pass before any decision
MIRROR_RETRY_S = 3.0


class DisturbedMirrors(MirrorStores):
    """A rank whose mirror has timed out trains on without it for a while."""

    def __init__(self, cluster):
        super().__init__(cluster)
        self.retry_at_s = {}  # by worker

    def open(self, worker, node, generation):
        cluster = self._cluster
        has_timed_out = cluster.event_queue.now_s < self.retry_at_s.get(worker.number, 0.0)
        if node != worker.node and (node in cluster.away or (has_timed_out and worker.machine.has_state)):
            return None
        return super().open(worker, node, generation)


class DisturbedCluster(Cluster):
    """One rank or spare per node. The controller runs on n0, and n1 and n2 are its followers."""

    def __init__(self, seed, trace=None):
        self.plan = Random(seed)
        name, shards = self.plan.choice(WORLDS)
        spares = self.plan.randint(0, 2)
        nodes = len(shards) + spares
        scenario = Scenario(
            seed=seed,
            name=name,
            shards=shards,
            spares=spares,
            free_slots=0,
            nodes=1,
            steps=STEPS,
            mirrors=True,
        )
        super().__init__(scenario, trace=trace)
        self.nodes = {f"n{index}": 1 for index in range(nodes)}
        self.channels = {node: DelayedChannel(self.event_queue) for node in self.nodes}
        redundancy = self.plan.choice(("auto", "auto", "auto", "off"))
        self.config = replace(self.config, nodes=nodes, ranks_per_node=1, redundancy=redundancy)
        self.controller = JobMachine(self.config)
        self.mirrors = DisturbedMirrors(self)
        self.fills.queue = lambda: None
        self.away = self.reachability.silent
        self.unsent = {}  # by node, the messages that TCP has yet to deliver
        self.inbox = deque()
        self.is_committing = False
        self.commit_s = 0.0
        self.commits = 0
        self.on_commit = {}
        self.kinds = []
        self.remaining = self.plan.randint(1, 3)

    def run(self):
        self.event_queue.after(self.plan.uniform(0.0, 9.0), self._disturb)
        with mock.patch.object(collectives, "CONNECT_TIMEOUT_S", RULES["members"].minimum_s):
            end = super().run()
        if end.exit_code:
            raise Violation(f"a disturbance has ended the job: {end.reason}")
        for entry in self.ledger:
            is_restart = entry.kind == "generation" and entry.body["fresh"] and entry.body["number"]
            if is_restart or entry.body.get("steps_lost"):
                raise Violation(f"a disturbance has cost steps: {entry.body['reason']}")
        if self.controller.state.finish.cut_short:
            raise Violation("a disturbance has kept a rank from running its code after the loop")
        return end

    # ---- disturbances ----------------------------------------------------------------------------

    def _disturb(self):
        plan = self.plan
        workers = [worker for worker in self.workers.values() if worker.alive]
        if not workers or self.unsent:
            self.event_queue.after(0.5, self._disturb)
            return
        kind = plan.choice(KINDS)
        self.kinds.append(kind)
        self.commit_s = plan.choice((0.0, 0.2, 4.0))
        others = list(self.nodes)[1:]
        if kind == "pause":
            end = self._pause([plan.choice(workers)])
        elif kind == "pause of all ranks":
            end = self._pause(workers)
        else:
            nodes = plan.sample(others, min(len(others), 2) if kind == "switch outage" else 1)
            end = self._cut(nodes, "reached" if kind == "frozen node" else "silent")
        pending = [end]

        def end_once():
            if pending:
                self.log(f"*** the {kind} ends")
                pending.pop()()
                self.remaining -= 1
                if self.remaining:
                    self.event_queue.after(plan.uniform(0.6, 4.0), self._disturb)

        # Half of the disturbances end during one of the commits that they cause.
        if plan.random() < 0.5:
            self.on_commit[self.commits + plan.randint(1, 4)] = end_once
        self.event_queue.after(plan.uniform(0.5, plan.choice((6.0, 45.0))), end_once)

    def _pause(self, workers):
        self.log(f"*** workers {[worker.number for worker in workers]} are stopped")
        began_s = self.event_queue.now_s

        def report(worker):
            if worker.alive and worker.stopped:
                event = WorkerSuspected(
                    worker=worker.number, reason="stopped", evidence={"state": "T"}, first_evidence_s=began_s
                )
                self.report(worker, event)

        def resume(worker):
            wake(self, worker)
            event = WorkerContinued(worker=worker.number)
            self.event_queue.after(self.plan.uniform(0.0, 0.2), partial(self.report, worker, event))

        def end():
            for worker in workers:
                self.event_queue.after(self.plan.uniform(0.0, 0.5), partial(resume, worker))

        for worker in workers:
            worker.stopped = True
            self.event_queue.after(self.plan.uniform(0.5, 0.7), partial(report, worker))
        return end

    def _cut(self, nodes, outcome):
        """Let nodes fall silent. No connection breaks, and their workers stand still for lack of peers."""
        self.log(f"*** {nodes} fall silent, and probes are {outcome}")
        began_s = self.event_queue.now_s
        workers = [worker for worker in self.workers.values() if worker.node in nodes]

        def miss_heartbeat(node, unsent):
            if self.unsent.get(node) is unsent:
                self.dispatch(HeartbeatMissed(node=node, silent_s=self.event_queue.now_s - began_s))
                self.event_queue.after(1.0, partial(miss_heartbeat, node, unsent))

        def retransmit(node):
            self.dispatch(HeartbeatResumed(node=node))
            for send in self.unsent.pop(node):
                send()

        def end():
            lasted_s = self.event_queue.now_s - began_s
            for node in nodes:
                del self.away[node]
                # TCP backs off on each connection separately, so training can resume before the heartbeats do.
                backoff_s = self.plan.uniform(0.0, min(lasted_s, 10.0) if outcome == "silent" else 0.1)
                self.event_queue.after(backoff_s, partial(retransmit, node))
            for worker in workers:
                if outcome == "silent" and lasted_s > MIRROR_TIMEOUT_S:
                    self.mirrors.retry_at_s[worker.number] = self.event_queue.now_s + MIRROR_RETRY_S
                wake(self, worker)

        for node in nodes:
            self.away[node] = outcome
            self.unsent[node] = []
            self.event_queue.after(
                self.plan.uniform(0.75, 1.0), partial(miss_heartbeat, node, self.unsent[node])
            )
        for worker in workers:
            worker.stopped = True
        return end

    # ---- messages --------------------------------------------------------------------------------

    def _over_link(self, node, send):
        if node in self.unsent:
            self.unsent[node].append(send)
        else:
            send()

    def deliver(self, event, channel):
        self._over_link(self.workers[event.worker].node, partial(super().deliver, event, channel))

    def _to_node(self, node, callback):
        self._over_link(node, partial(super()._to_node, node, callback))

    def _probe(self, probe):
        outcome = self.away.get(probe.node, "reached")
        answer = partial(self.dispatch, ProbeAnswered(node=probe.node, by=probe.by, outcome=outcome))
        self.event_queue.after(probe.timeout_s if outcome == "silent" else 0.01, answer)

    def _rejoin(self, node):
        self.dispatch(joined(self, node))
        resend_reports(self, node)

    # ---- the controller, which applies no event while it commits ---------------------------------

    def dispatch(self, event):
        self.inbox.append(event)
        self._apply_events()

    def _apply_events(self):
        while self.inbox and not self.is_committing:
            super().dispatch(self.inbox.popleft())

    def _execute(self, actions):
        first = next(
            (index for index, action in enumerate(actions) if isinstance(action, Persist)), len(actions)
        )
        self._carry_out(actions[:first])
        if actions[first:]:
            self.is_committing = True
            self.commits += 1
            takes_s = self.plan.uniform(0.0, self.commit_s)
            if end := self.on_commit.pop(self.commits, None):
                self.event_queue.after(self.plan.uniform(0.0, takes_s), end)
            self.event_queue.after(takes_s, partial(self._commit, actions[first:]))

    def _commit(self, actions):
        if {"n1", "n2"} <= self.unsent.keys():
            self.event_queue.after(0.2, partial(self._commit, actions))
            return
        self._carry_out(actions)
        self.is_committing = False
        self._apply_events()

    def _carry_out(self, actions):
        for action in actions:
            if isinstance(action, Probe):
                self._to_node(action.by, partial(self._probe, action))
            elif isinstance(action, DropAgent):
                self._to_node(action.node, partial(self._rejoin, action.node))
            else:
                super()._execute([action])


if __name__ == "__main__":
    lines = []
    try:
        DisturbedCluster(int(sys.argv[1]), lines).run()
    finally:
        sys.stdout.write("\n".join(lines) + "\n")
