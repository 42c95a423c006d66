"""The bounds and the state of the model of checkpoint saves."""

from __future__ import annotations

import copy
from dataclasses import dataclass
from typing import NamedTuple

from keepstep.core.job.machine import JobMachine
from keepstep.worker.session.checkpoint_control import CheckpointControl
from tests.model.world import Content, State, World


@dataclass(frozen=True, kw_only=True)
class SaveWorld(World):
    """A world with `save` periodic saves and `stop` stop signals, which come at any moment.

    The ranks train `fault_steps` steps in every order. They continue up to `steps` only if the job needs that.
    An elastic job has one rank on each node, which a crash takes with it. Another node may `join`, and then `leave`.
    If the world `is_impatient`, a stop's waits for the step and for offers may expire at any moment. A rank may then `hang`.
    """

    steps: int = 6
    fault_steps: int = 1
    save: int = 0
    stop: int = 0
    is_elastic: bool = False
    join: int = 0
    leave: int = 0
    is_impatient: bool = False
    hang: int = 0


class Part(NamedTuple):
    """One rank's part of the checkpoint `name`."""

    name: str
    rank: int
    content: Content


class Saver(NamedTuple):
    """A worker's `CheckpointControl`, its background writes, and its messages in flight."""

    control: CheckpointControl
    writes: tuple[Part, ...] = ()
    commands: tuple[object, ...] = ()
    reports: tuple[object, ...] = ()

    def key(self) -> tuple:
        c = self.control
        barrier = None if c._barrier is None else c._barrier.number
        return (
            *self[1:],
            c._request,
            c._serial,
            c._signaled,
            barrier,
            c._due,
            c._leads,
            c._holds,
            c._holds and c._begun,
            c._released,
            c._position,
            c.abandoned_generation,
        )


def copy_of(control: CheckpointControl) -> CheckpointControl:
    other = copy.copy(control)
    other._lineages, other._emergency_saves = dict(control._lineages), control._emergency_saves.copy()
    return other


class SaveState(State):
    job: JobMachine
    savers: tuple[Saver, ...]
    allowed_steps: int
    disk: frozenset[Part] = frozenset()
    committed = 0  # the step of the newest checkpoint
    rescuer_lost = False
    hung: frozenset[int] = frozenset()
    dropped: frozenset[int] = frozenset()  # the save went on without their offers

    def key(self) -> int:
        savers = zip(self.processes, self.savers, strict=True)
        own = tuple(saver.key() if process.alive else saver.reports for process, saver in savers)
        return hash(
            (
                super().key(),
                id(self.job),
                own,
                self.allowed_steps,
                self.disk,
                self.committed,
                self.rescuer_lost,
                self.hung,
                self.dropped,
            )
        )

    def change(self, x: int, **changes: object) -> None:
        self.savers = (*self.savers[:x], self.savers[x]._replace(**changes), *self.savers[x + 1 :])
