"""The production `JobMachine` as an immutable value, so that each of its transitions is computed once."""

from __future__ import annotations

import pickle
from dataclasses import replace

from keepstep.core.actions import Action
from keepstep.core.events import Event, Ticked
from keepstep.core.job.machine import JobMachine
from keepstep.core.state.job_state import JobState
from tests.unit.core.checkpointing_job import SPEC, CheckpointingJob

SAVE_DUE = "the interval has passed"


class Controllers:
    """Interns the controller's states. Its clock stands still, so no timeout can hide a missing rule."""

    def __init__(self, world_size: int, spares: int) -> None:
        job = CheckpointingJob(
            SPEC, world_size=world_size, spares=spares, setup_steps=1, gather_s=0.0, report_grace_s=0.0
        )
        job.find().start_ranks().train(1)
        self._now_s = job.now_s
        self._states: dict[str, JobMachine] = {}
        self._steps: dict[tuple[int, object], tuple[JobMachine, list[Action]]] = {}
        self.first = job.machine

    def step(self, machine: JobMachine, event: Event | str) -> tuple[JobMachine, list[Action]]:
        """Return the state and the actions after an event or `SAVE_DUE`. `machine` is not modified."""
        key = (id(machine), event)
        if key not in self._steps:
            after = pickle.loads(pickle.dumps(machine))  # noqa: S301 - faster than deepcopy
            if event == SAVE_DUE:
                after.state.checkpoints.next_s, event = self._now_s, Ticked()
            actions = after.step(event, self._now_s)
            self._steps[key] = (self._states.setdefault(_relevant(after.state), after), actions)
        return self._steps[key]


def _relevant(state: JobState) -> str:
    """Describe what the decisions depend on, without logs and statistics."""
    checkpoints, moves = state.checkpoints, state.moves
    return repr(
        (
            replace(checkpoints, totals=checkpoints.saved_step),
            state.generations,
            [worker.stage for worker in state.members.workers.values()],
            (state.failure_report is None, state.incident is None, sorted(state.resumed)),
            (moves.pending, moves.by_rank, moves.retired),
            (state.restarting, state.stopping, state.ending, state.over),
        )
    )
