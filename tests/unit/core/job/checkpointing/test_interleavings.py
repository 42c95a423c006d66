"""The controller's checkpoint rules under seeded message delays, write errors, deaths, exceptions and a stop signal."""

import random
from collections import defaultdict, deque
from dataclasses import replace

import pytest

from keepstep.core import actions as act
from keepstep.core import events as evt
from tests.unit.core.checkpointing_job import SPEC, training

pytestmark = pytest.mark.slow

RANKS = 3


class Cluster:
    """One rank per node. Each node's messages are ordered, and nothing else is."""

    def __init__(self, seed):
        self.random = random.Random(seed)
        spec = replace(SPEC, every_s=1.0, timeout_s=60.0)
        self.job = training(spec, world_size=RANKS, nodes=RANKS, max_restarts=0, spare_timeout_s=5.0)
        self.steps = dict.fromkeys(range(RANKS), 10)  # of the live ranks
        self.inboxes, self.outboxes, self.writes = (defaultdict(deque) for _ in range(3))
        self.request, self.serial, self.training = None, None, True
        self.disk, self.committed = defaultdict(dict), []
        self.most_steps, self.faults, self.seen = 10, [], len(self.job.past)

    def run(self):
        moves = [self.to_node] * 6 + [self.to_controller] * 6 + [self.write] * 3 + [self.step, self.wait]
        events = {self.random.randrange(400): self.stop, self.random.randrange(1200): self.kill}
        events.setdefault(400, self.stop)
        for turn in range(20_000):
            (events.get(turn) or self.random.choice(moves))(self.random.randrange(RANKS))
            for action in self.job.past[self.seen :]:
                if isinstance(action, act.EndJob):
                    return action
                if hasattr(action, "node"):
                    self.inboxes[int(action.node[-1])].append(action)
                elif hasattr(action, "worker"):
                    self.inboxes[action.worker].append(action)
            self.seen = len(self.job.past)
        raise AssertionError(f"the job never ends:\n{self.job.log_text()}")

    def wait(self, _):
        self.job.advance_time(0.2)

    def stop(self, _):
        self.job.send(evt.StopRequested(signal="SIGTERM"))

    def kill(self, rank):
        self.faults.append("death")
        if self.training and self.random.random() < 0.5:  # in the barrier, which only some pass
            self.step(rank, [one for one in self.steps if one != rank and self.random.random() < 0.5])
        self.exit(rank)

    def exit(self, rank):
        self.training = False
        if (step := self.steps.pop(rank, None)) is not None:
            self.writes[rank].clear()
            self.outboxes[rank].append(evt.WorkerExited(worker=rank, status=-9, step=step))

    def step(self, _, ranks=range(RANKS)):
        if not self.training or not ranks:
            return
        self.most_steps = step = self.most_steps + 1
        request, self.request, name = self.request, None, SPEC.name(step, 0)
        for rank in ranks:
            self.steps[rank] = step
            self.outboxes[rank].append(
                evt.Progressed(worker=rank, generation=0, step=step, published=step - 1)
            )
            if request is not None:
                self.writes[rank].append((name, rank, step))
        if request is not None:
            self.training = not request.stop
            if 0 in ranks:
                self.outboxes[0].append(
                    evt.CheckpointStarted(worker=0, name=name, step=step, stop=request.stop)
                )

    def write(self, worker):
        if not self.writes[worker]:
            return
        name, rank, step = self.writes[worker].popleft()
        error = "full" if self.random.random() < 0.03 else ""
        if error:
            self.faults.append("disk")
        else:
            self.disk[name][rank] = step
        self.outboxes[worker].append(
            evt.CheckpointWritten(
                worker=worker, name=name, rank=rank, step=step, lineage=str(step), error=error
            )
        )

    def to_controller(self, node):
        if self.outboxes[node]:
            self.job.send(self.outboxes[node].popleft())

    def to_node(self, node):
        match self.inboxes[node].popleft() if self.inboxes[node] else None:
            case act.SaveCheckpoint() as request if request.serial != self.serial:
                self.request, self.serial = request, request.serial
            case act.CommitCheckpoint(name=name, step=step) if step not in self.committed[-1:]:
                assert self.disk[name] == dict.fromkeys(range(RANKS), step)
                assert step > max(self.committed, default=0)
                self.committed.append(step)
                self.outboxes[node].append(evt.CheckpointCommitted(node=f"node{node}", name=name))
            case act.CommitCheckpoint(name=name):
                self.outboxes[node].append(evt.CheckpointCommitted(node=f"node{node}", name=name))
            case act.DiscardCheckpoint(name=name):
                self.disk.pop(name, None)
            case act.RescueCheckpoint(name="") if node in self.steps:
                step = self.steps[node]
                self.outboxes[node].append(evt.CheckpointOffered(worker=node, step=step, lineage=str(step)))
            case act.RescueCheckpoint(name=name, ranks=ranks) if node in self.steps:
                self.writes[node].extend((name, rank, self.steps[node]) for rank in ranks)
            case act.KillWorker() | act.RefuseRetry():
                self.exit(node)


class FailingCluster(Cluster):
    """A rank raises an exception, for whose retry there is no spare, in place of the stop signal."""

    def stop(self, rank):
        if self.training:
            self.training = False
            self.outboxes[rank].append(
                evt.ExceptionRaised(worker=rank, summary="OOM", traceback="", step=self.steps[rank])
            )


def test_job_that_is_given_up_saves_its_steps_or_counts_them():
    for seed in range(150):
        cluster = FailingCluster(seed)
        cluster.run()
        context = f"seed {seed}:\n{cluster.job.log_text()}"
        lost = cluster.most_steps - max(cluster.committed, default=0)
        assert not lost or cluster.faults, context
        assert cluster.job.persisted("end")[0].get("unsaved_steps", 0) >= lost, context
        assert all(incident["steps_lost"] >= lost for incident in cluster.job.persisted("incident_closed")), (
            context
        )


@pytest.mark.parametrize("first_seed", [0, 100])
def test_commits_are_complete_and_ordered_and_a_stop_loses_no_step(first_seed):
    for seed in range(first_seed, first_seed + 100):
        cluster = Cluster(seed)
        end = cluster.run()
        context = f"seed {seed}:\n{cluster.job.log_text()}"
        assert "is saved" in end.reason or "disk" in cluster.faults, context
        if "is saved" in end.reason:
            assert cluster.committed[-1] == cluster.most_steps, context
