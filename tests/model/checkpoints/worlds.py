"""The worlds with checkpoint saves (quick and full), and mutants, which show that each rule is necessary."""

from __future__ import annotations

from dataclasses import replace

from keepstep.core.checkpoints.barrier import BarrierRequest
from keepstep.worker.session.checkpoint_control import CheckpointControl
from tests.model.checkpoints.model import SaveModel
from tests.model.checkpoints.world import SaveWorld
from tests.model.suite import Mutant, Suite

SAVE = SaveWorld(shards="aa", spares=2, save=1)
STOP = SaveWorld(shards="aa", spares=2, stop=1)
SAVE_AND_STOP = replace(SAVE, stop=1)
MIGRATED = replace(STOP, plan=1)
IMPATIENT = replace(STOP, is_impatient=True)
SHRINK = SaveWorld(shards="aa", spares=0, is_elastic=True, crash=1)
GROW = SaveWorld(shards="aa", spares=0, is_elastic=True, join=1)

QUICK = {
    "saves: a stop": SAVE_AND_STOP,
    "saves: a crash": replace(SAVE, crash=1),
    "saves: a spurious failure": replace(SAVE, flaky=1),
    "last save: a crash": replace(STOP, crash=1),
    "last save: a spurious failure": replace(STOP, flaky=1),
    "last save: migration": MIGRATED,
    "overdue step: a hang": replace(IMPATIENT, hang=1),
    "shrink: a stop": replace(SHRINK, stop=1),
    "grow: the node leaves": replace(GROW, leave=1),
    "grow: a stop": replace(GROW, stop=1),
}
FULL = {
    "shrink: a save": replace(SHRINK, save=1),
    "shrink: three replicas": replace(SHRINK, shards="aaa"),
    "grow: a save": replace(GROW, save=1),
    "grow: a spurious failure": replace(GROW, flaky=1),
    "grow: the node leaves, a stop": replace(GROW, leave=1, stop=1),
    "saves: migration": replace(SAVE, plan=1),
    "saves: migration, a crash": replace(SAVE, plan=1, crash=1),
    "saves: a stop, a crash": replace(SAVE_AND_STOP, crash=1),
    "saves: a stop, a spurious failure": replace(SAVE_AND_STOP, flaky=1),
    "saves: a stop, migration": replace(SAVE_AND_STOP, plan=1),
    "last save: a crash and a spurious failure": replace(STOP, crash=1, flaky=1),
    "last save: migration, a crash": replace(MIGRATED, crash=1),
    "last save: migration, a spurious failure": replace(MIGRATED, flaky=1),
    "last save: three replicas, a crash": replace(STOP, shards="aaa", crash=1),
    "overdue step: a crash": replace(IMPATIENT, crash=1),
    "overdue step: a save": replace(IMPATIENT, save=1),
    "overdue step: a spurious failure": replace(IMPATIENT, flaky=1),
    "overdue step: migration": replace(IMPATIENT, plan=1),
    "overdue step: three replicas, a hang": replace(IMPATIENT, shards="aaa", hang=1),
}


class WithoutAgreement(CheckpointControl):
    """Saves only if this rank has signaled the request."""

    def decode(self, reduced: int) -> int:
        pending = super().decode(reduced)
        if self._signaled is None:
            self._due = BarrierRequest.NONE
        return pending


class WithoutHold(CheckpointControl):
    """Continues to train while its last save is being written."""

    def hold(self) -> None:
        self._holds = False


class WithoutSecondSignal(CheckpointControl):
    """Forgets a request that a planned switch has hidden."""

    def decode(self, reduced: int) -> int:
        pending = super().decode(reduced)
        if self._request is self._signaled:
            self._request = None
        return pending


class WithoutRelease(CheckpointControl):
    """Keeps waiting after the job has decided not to grow."""

    def _on_continue(self, message: object) -> None:
        pass


class WithoutAbandoning(CheckpointControl):
    """Goes on with a recovery after it has made its offer."""

    def _on_emergency_save(self, request: object) -> None:
        super()._on_emergency_save(request)
        self.abandoned_generation = -1


STUCK = "no move is left"
MUTANTS = {
    "save together": Mutant(SAVE_AND_STOP, STUCK, {"control": WithoutAgreement}),
    "hold": Mutant(replace(STOP, fault_steps=2), "the stop loses step 2", {"control": WithoutHold}),
    "hold to grow": Mutant(replace(GROW, fault_steps=2), "the resize loses step 2", {"control": WithoutHold}),
    "continue training": Mutant(replace(GROW, leave=1), STUCK, {"control": WithoutRelease}),
    "abandon the recovery": Mutant(
        replace(IMPATIENT, plan=1), "is committed with", {"control": WithoutAbandoning}
    ),
    "signal again": Mutant(MIGRATED, STUCK, {"control": WithoutSecondSignal}),
}
SUITE = Suite(SaveModel, QUICK, FULL, MUTANTS)
