"""The production `JobMachine` as an immutable value, so that each of its transitions is computed once."""

from __future__ import annotations

import pickle
from dataclasses import replace

from keepstep.core.actions import Action
from keepstep.core.events import AgentJoined, Event, FingerprintTaken, Ticked
from keepstep.core.job.machine import JobMachine
from keepstep.core.state.job_state import JobState
from tests.model.checkpoints.world import SaveWorld
from tests.unit.core.checkpointing_job import SPEC, CheckpointingJob, ElasticJob

SAVE_DUE = "the interval has passed"
STEP_DUE = "the wait for the step has expired"
OFFERS_DUE = "the wait for offers has expired"


class Controllers:
    """Interns the controller's states. Its clock stands still, so no timeout can hide a missing rule."""

    def __init__(self, world: SaveWorld) -> None:
        size, config = len(world.shards), {"setup_steps": 1, "gather_s": 0.0, "report_grace_s": 0.0}
        if world.is_elastic:
            job = ElasticJob(size - 1, size + 1, joined=0, resize_wait_s=0.0, **config)
            job.state.set_world_size(size)
            job.state.node_health.absent = {
                f"node{node}" for node in range(size)
            }  # or it would start on the first
            for node in range(size):
                job.join(node)
        else:
            job = CheckpointingJob(SPEC, world_size=size, spares=world.spares, **config)
        job.find().start_ranks().train(1)
        for rank, shard in enumerate(world.shards if world.is_impatient else ""):
            job.send(FingerprintTaken(worker=rank, rank=rank, step=1, shard=shard, digest="d"))
        self._now_s = job.now_s
        self._states: dict[str, JobMachine] = {}
        self._steps: dict[tuple[int, object], tuple[JobMachine, list[Action]]] = {}
        self.first = job.machine

    def step(self, machine: JobMachine, event: Event | str) -> tuple[JobMachine, list[Action]]:
        """Return the state and the actions after an event or an expired wait. `machine` is not modified."""
        key = (id(machine), event.node if isinstance(event, AgentJoined) else event)
        if key not in self._steps:
            after = pickle.loads(pickle.dumps(machine))  # noqa: S301 - faster than deepcopy
            checkpoints = after.state.checkpoints
            if event == SAVE_DUE:
                checkpoints.next_s = self._now_s
            elif event == STEP_DUE:
                checkpoints.last.step_due_s = self._now_s
            elif event == OFFERS_DUE:
                checkpoints.last.emergency_save.offers_due_s = self._now_s
            actions = after.step(Ticked() if isinstance(event, str) else event, self._now_s)
            self._steps[key] = (self._states.setdefault(_relevant(after.state), after), actions)
        return self._steps[key]


def _relevant(state: JobState) -> str:
    """Describe what the decisions depend on, without logs and statistics."""
    checkpoints, moves = state.checkpoints, state.moves
    return repr(
        (
            replace(checkpoints, totals=checkpoints.saved_step),
            state.generations,
            (state.resize, sorted(state.members.slots)),
            [worker.stage for worker in state.members.workers.values()],
            (state.recovery.failure_report is None, state.incident is None, sorted(state.progress.resumed)),
            (moves.pending, moves.by_rank, moves.retired),
            (
                state.lifecycle.restarting,
                state.lifecycle.stopping,
                state.lifecycle.ending,
                state.lifecycle.over,
            ),
        )
    )
