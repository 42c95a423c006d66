"""Allow collectives inside `optimizer.step()` on mirrored ranks, and notice when a failure tears such an update.

Optimizers such as Muon gather a sharded matrix after the commit barrier. If that fails, the rank's state is neither
the old nor the new one. The rank then discards it, and the recovery returns to the previous step, which every mirror
still reaches.
"""

from __future__ import annotations

from torch.distributed.tensor import DTensor

from keepstep.model_aware.loop.zero_broadcasts import ZeroBroadcasts
from keepstep.model_aware.mirroring.rank_mirror import ModelAwareMirror
from keepstep.model_aware.session import IN_OPTIMIZER, ModelAwareSession, inside_optimizer_step
from keepstep.worker.groups.nccl import NcclFabric
from keepstep.worker.groups.status import ScriptPlace
from keepstep.worker.process.errors.error_origin import at_script_line


class UpdateGuard:
    """Watches the collectives between the commit barrier and the end of the block."""

    def __init__(self, session: ModelAwareSession, mirror: ModelAwareMirror) -> None:
        self._session = session
        self._mirror = mirror
        self.zero = ZeroBroadcasts(session, self._confirm_broadcast)
        self._on_misplaced = session.groups.on_misplaced
        session.groups.on_misplaced = self._admit
        self._reason = ""  # why the rank needs a mirror, once its optimizer has communicated
        self._communicated = False  # in the current update
        self._faked = 0

    def begin_update(self) -> None:
        """Call once the commit barrier is passed."""
        self._communicated, self._faked = False, self._session.groups.aborted_collectives

    def end_update(self) -> bool:
        """Return whether a failure has torn the update. Call at the end of a block that passed the barrier."""
        groups = self._session.groups
        used_stale_copy = self.zero.end_block()
        if self._communicated:
            self._await_collectives()
        if not groups.aborted:
            return used_stale_copy
        return used_stale_copy or self._communicated or groups.aborted_collectives > self._faked

    def check_mirrored(self) -> None:
        """Turn protection off if the optimizer communicates and the rank gets no mirror. Call between steps."""
        session = self._session
        if self._reason and self._shares_mirror():  # each rank goes back a step by its own
            self._mirror.assignment.require()
        if self._reason and not (self._mirror.assignment.node or session.directory.mirrors_pending):
            reason, self._reason = self._reason, ""
            session.checks.disable(reason, session.machine.step_count)

    def _admit(self, name: str, reason: str) -> None:
        if self._communicated and inside_optimizer_step():
            return
        if (
            self._session.groups.place is ScriptPlace.AFTER_BARRIER
            and self._may_be_mirrored()
            and inside_optimizer_step()
        ):
            self._communicated = True
            self._reason = self._reason or at_script_line(IN_OPTIMIZER.format(name=name))
        else:
            self._on_misplaced(name, reason)

    def _may_be_mirrored(self) -> bool:
        session = self._session
        if session.checks.disabled:
            return False
        if self._mirror.assignment.node or self._shares_mirror():
            return True
        undecided = session.directory.mirrors_pending and session.link.welcome.redundancy != "off"
        return undecided and any(isinstance(one, DTensor) for one in session.protected.parameters().values())

    def _shares_mirror(self) -> bool:
        directory = self._session.directory
        rank = self._session.rank
        return rank is not None and bool(directory.mirror_sharers(directory.mirror_owner(rank)))

    def _confirm_broadcast(self) -> None:
        if self._mirror.has_full_snapshots:  # the block changes other state, probably from the parameters
            self._await_collectives()

    def _await_collectives(self) -> None:
        """A failure of a GPU collective only shows once the device has been waited for."""
        groups, fabric = self._session.groups, self._session.fabric
        if isinstance(fabric, NcclFabric) and not groups.aborted:
            try:
                fabric.synchronize(one.work for one in groups.outstanding)
            except RuntimeError as error:
                groups.abort(str(error).partition("\n")[0][:200])
                if groups.observing:
                    raise
        groups.finish_outstanding()
