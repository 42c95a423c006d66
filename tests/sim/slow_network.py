"""A simulated job whose mirrors keep leaving a slow network and trying it again, with a fault during one move.

Each node has room for only one mirror more than it has ranks. Unless a node fails, every step must be covered and
none lost. Checkpoints are only reported, so a rollback starts at step 0.
To print a seed's trace: `python -m tests.sim.slow_network SEED`.
"""

from __future__ import annotations

import sys
from dataclasses import replace
from functools import partial
from random import Random
from unittest import mock

from keepstep.core.actions import CommitCheckpoint, FindCheckpoints, Persist, SaveCheckpoint
from keepstep.core.checkpoints.types import CheckpointSpec
from keepstep.core.events import (
    CheckpointCommitted,
    CheckpointsFound,
    CheckpointWritten,
    MirrorChanged,
    Progressed,
)
from keepstep.core.job.machine import JobMachine
from keepstep.core.job.protection import mirror_locality
from keepstep.sim.cluster import virtual_worker
from keepstep.sim.cluster.cluster import Cluster
from keepstep.sim.cluster.faults import inject_fault
from keepstep.sim.cluster.mirrors import MirrorStores, VirtualMirrorWriter
from keepstep.sim.cluster.scenario import NODE_KINDS, Scenario, ScenarioFault
from keepstep.sim.invariants import Violation

KINDS = ("kill", "stop", "suspect", "flaky", "controller", *NODE_KINDS)
SPEC = CheckpointSpec(directory="/checkpoints", run="sim", every_steps=10**9)
RANKS = 4
MEASURED_STEPS = 3
SHORT_INTERVALS = {"GATHER_S": 0.2, "MIN_RETRY_INTERVAL_S": 3.0, "RETRY_SHARE": 100.0, "STUCK_S": 1.0}


class LimitedMirrors(MirrorStores):
    def has_room(self, node, rank, generation):
        world = self._cluster.invariants.world_of(generation.number)
        held = {
            key[1] for key, mirror in self._mirrors.items() if key[::2] == (node, world) and mirror.reaches
        }
        return len(held | {rank}) <= self._cluster.room


class MovingWriter(VirtualMirrorWriter):
    """Like `Uplink`, it keeps writing to the former node while the assigned one refuses."""

    measured_steps = 0

    def write_step(self, node, rank, content, generation):
        worker = self._worker
        cluster = worker.cluster
        mirrors = cluster.mirrors
        former = self._written_to or mirrors.look_up(worker, generation, rank).get(content, "")
        if not self._written_to and former != node:
            self._written_to = former
        progress = {"step": len(content), "published": worker.published}
        cluster.report(worker, Progressed(worker=worker.number, generation=generation.number, **progress))
        if mirrors.has_room(node, rank, generation):
            self.measured_steps = self.measured_steps + 1 if node == former else 0
            report = super().write_step(node, rank, content, generation)
            if self.measured_steps >= MEASURED_STEPS and node == worker.node:
                report = replace(report, step_s=1.0)
            elif self.measured_steps >= MEASURED_STEPS:
                report = replace(report, step_s=4.0, delay_percent=300, network="slow")
        else:
            cluster.refusals += 1
            covered_on = former and super().write_step(former, rank, content, generation).covered_on
            report = MirrorChanged(
                worker=worker.number, rank=rank, node=node, covered_on=covered_on, failure="refused"
            )
        if report.covered_on == worker.node:
            cluster.were_local.add(rank)
        is_fenced = worker.number not in cluster.newest_ranks
        if not report.covered_on and not is_fenced and cluster.kind not in NODE_KINDS:
            raise Violation(f"no mirror covers step {len(content)} of rank {rank}")
        return report


class SlowCluster(Cluster):
    """Two nodes with two ranks each."""

    def __init__(self, seed, trace=None):
        plan = Random(seed)
        self.kind = KINDS[seed % len(KINDS)]
        scenario = Scenario(
            seed=seed,
            name="fsdp4",
            shards=tuple("abcd"),
            spares=plan.randint(0, 2),
            free_slots=2 * RANKS,
            nodes=2,
            steps=70,
            mirrors=True,
        )
        super().__init__(scenario, trace=trace)
        self.config = replace(self.config, checkpoints=SPEC)
        self.controller = JobMachine(self.config)
        self.mirrors = LimitedMirrors(self)
        self.fills.queue = lambda: None
        self.room = RANKS // 2 + 1
        self.fault = ScenarioFault(kind=self.kind, at_event=0, pool_name="member", pick=plan.random())
        self.fault_after_s = plan.uniform(0.0, 0.6)
        self.faulty_move = plan.randint(1, 2)  # off the network, or back
        self.moves = 0
        self.refusals = 0
        self.were_local = set()
        self.has_local_mirrors = False
        self.newest_ranks = ()

    def run(self):
        with (
            mock.patch.multiple(mirror_locality, **SHORT_INTERVALS),
            mock.patch.object(virtual_worker, "VirtualMirrorWriter", MovingWriter),
        ):
            end = super().run()
        if self.moves < self.faulty_move:
            raise Violation(f"the mirrors have moved only {self.moves} times")
        if self.faulty_move > 1 and len(self.were_local) < RANKS:
            raise Violation(f"only the mirrors of ranks {self.were_local} have found room on their own nodes")
        if self.kind not in ("node", "cut") and any(entry.body.get("steps_lost") for entry in self.ledger):
            raise Violation("steps were lost although no host was")
        return end

    def _execute(self, actions):
        super()._execute(actions)
        for action in actions:
            match action:
                case FindCheckpoints():
                    self._answer(action.node, CheckpointsFound(node=action.node, serial=action.serial))
                case SaveCheckpoint(multiple_of=1):
                    self._write_checkpoint()
                case CommitCheckpoint():
                    self._answer(action.node, CheckpointCommitted(node=action.node, name=action.name))
                case Persist(kind="generation"):
                    self.newest_ranks = action.body["ranks"]
                case Persist(body={"about": "mirror_locality", "local": local}):
                    self._note_decision(has_local_mirrors=bool(local))

    def _answer(self, node, event):
        self._to_node(node, partial(self.dispatch, event))

    def _write_checkpoint(self):
        state = self.controller.state
        step = state.progress.published
        name = SPEC.name(step, state.newest.number)
        for rank, number in enumerate(state.newest.ranks):
            written = CheckpointWritten(worker=number, name=name, rank=rank, step=step, lineage="")
            self.report(self.workers[number], written)

    def _note_decision(self, *, has_local_mirrors):
        if has_local_mirrors == self.has_local_mirrors:
            return
        if not any(entry.body.get("event") == "saved" for entry in self.ledger):
            raise Violation("mirrors leave the network before the first checkpoint")
        self.has_local_mirrors = has_local_mirrors
        self.moves += 1
        if self.moves == self.faulty_move:
            self.event_queue.after(self.fault_after_s, partial(inject_fault, self, self.fault))


if __name__ == "__main__":
    lines = []
    try:
        SlowCluster(int(sys.argv[1]), lines).run()
    finally:
        print("\n".join(lines))
