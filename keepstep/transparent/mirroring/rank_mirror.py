"""Feed a rank's mirror at its commit points."""

from __future__ import annotations

import contextlib
import threading
from typing import NamedTuple

from keepstep.core.events import MirrorChanged
from keepstep.core.types import Generation, Lineage
from keepstep.core.worker.takeover import KeepState, must_stash
from keepstep.transparent.capture import CommitPoint
from keepstep.transparent.mirroring.sources import restorable, stored_digests
from keepstep.transparent.mirroring.stash import (
    stash_captured_shared,
    stash_rank,
    stash_shared,
    stash_tensors,
)
from keepstep.transparent.tensors import TensorState
from keepstep.transparent.tensors.division import shard_of
from keepstep.transparent.tensors.optim import zero
from keepstep.transparent.tensors.optim.traits import defers_update
from keepstep.worker.mirror.fingerprints import digest_of
from keepstep.worker.mirror.gradients import create_hook_tables
from keepstep.worker.mirror.rebuild import Rebuilt
from keepstep.worker.mirror.shard.codec import CODEC
from keepstep.worker.mirror.transport.client import MirrorError
from keepstep.worker.session.recovery.mirror_assignment import MirrorAssignment
from keepstep.worker.session.recovery.mirror_lookup import MirrorLookup
from keepstep.worker.session.session import Session

ARGUMENTS = "optimizer.step() is called with a closure and further arguments, which a replacement could not pass again"


class _StateLocation(NamedTuple):
    """The rank under which agents hold a worker's tensors, and whether that rank has a mirror."""

    rank: int
    is_mirrored: bool


class TransparentMirror:
    """A rank's side of its mirror. Methods run on the training thread unless noted.

    Attributes:
        covered: Whether the mirror has acknowledged the last commit point.
    """

    def __init__(self, session: Session, tensors: TensorState) -> None:
        self._session = session
        self._tensors = tensors
        self._assignment = MirrorAssignment(
            session,
            lambda: shard_of(tensors.mirroring.mirrored_optimizers()),
            cancelled=lambda: session.groups.aborted,
            resumes_script=True,
        )
        self._mirror = self._assignment.mirror
        self._lookup = MirrorLookup(session, self._assignment, restorable)
        self._stashing = threading.Lock()
        self._kept_at: _StateLocation | None = None  # as of the last `before_restart`
        self._followed: Generation | None = None
        self._begun: Lineage | None = None
        self._is_divided = False  # whether the snapshot of the last update complements a mirror
        self._logged_step = 0  # to which the last update that was sent leads
        self._awaited_decision = False
        self._failure = ""  # the latest; it outlasts the assignment, which the controller may withdraw
        self._gave_up = False
        self._has_hook_tables = False
        self.covered = False

    @property
    def assigned(self) -> bool:
        """Whether the controller wants this rank to have a mirror."""
        return bool(self._assignment.node)

    def why_uncovered(self) -> str | None:
        """Return why the mirror does not reach the last commit point, or None if the rank has never had one."""
        if self._failure:
            return self._failure
        if self._session.directory.mirrors_pending:
            return "the controller has not assigned one yet"
        return f"its mirror on {self._assignment.node} is not complete yet" if self.assigned else None

    def _note_failure(self) -> None:
        if (coverage := self._mirror.coverage).failure:
            self._failure = coverage.reason
        elif self.covered:
            self._failure = ""

    def _follow(self) -> None:
        """Apply the assignment in a new generation: it may have arrived before the worker had its state."""
        if self._followed is not self._session.machine.generation:
            self._followed = self._session.machine.generation
            self._assignment.follow()

    # ---- commit points --------------------------------------------------------------------------

    def before_capture(self) -> None:
        """Make the coming snapshot complement the mirror, if there is one."""
        self._follow()
        if self._tensors.mirroring.exceeds_replica():
            self._assignment.require()
        if self.assigned and not self._has_hook_tables:  # or a drill would see them appear in the next step
            self._has_hook_tables = True
            create_hook_tables(shard_of(self._tensors.mirroring.mirrored_optimizers()))
        self._mirror.remove_hooks()  # a snapshot would take them for the script's
        rank = self._session.rank
        shares_mirror = rank is not None and self._session.directory.mirror_owner(rank) != rank
        self._tensors.mirroring.set_mirrored(self.assigned or shares_mirror)

    def before_barrier(self, point: CommitPoint, lineage: Lineage, *, stored: bool) -> None:
        """Send the update that leads to `lineage` and wait for the mirror, if its snapshot was `stored`."""
        self._follow()
        self.covered = False
        if not stored or not self.assigned or not self._tensors.mirroring.was_captured_for_mirror():
            return
        if reason := self._tensors.mirroring.why_not_mirrorable():
            self._give_up(reason)
            return
        if point.has_arguments and point.has_closure:
            self._give_up(ARGUMENTS)
            return
        optimizer = zero.local_optimizer(point.optimizer)
        contents = self._tensors.mirroring.mirrored_contents()
        if point.has_arguments:
            self._mirror.note_arguments(optimizer)
        self._logged_step = lineage.step
        self._mirror.log_update(
            lineage, optimizer, attachments=contents, deferred=defers_update(point.optimizer)
        )
        self.covered = lineage in self._mirror.reachable
        self._note_failure()

    def after_update(self, *, described: bool) -> None:
        """Call once the update is counted, and after a restore.

        Args:
            described: Whether the rank has described its state, after which the controller assigns mirrors.
        """
        session = self._session
        self._is_divided = self._tensors.mirroring.is_mirrored
        if session.groups.observing:
            self.close()
            return
        if described and not self._awaited_decision:
            self._awaited_decision = True
            self._assignment.await_decision()
        self._follow()
        self._mirror.begin_step(lineage := session.machine.lineage)
        self._begun = lineage
        self._note_failure()

    def adopt(self, rebuilt: Rebuilt) -> None:
        """Continue the mirror from which this worker was rebuilt."""
        self._mirror.adopt(rebuilt)

    def close(self) -> None:
        """Stop writing. The mirror's content stays."""
        self.covered = False
        self._mirror.close()

    def _give_up(self, reason: str) -> None:
        session = self._session
        assert session.rank is not None
        if not self._gave_up:
            self._gave_up = True
            self._failure = reason
            node = self._assignment.node
            session.link.send(
                MirrorChanged(
                    worker=session.worker, rank=session.rank, node=node, failure="unsupported", reason=reason
                )
            )
            self.close()

    # ---- the recovery thread, or the training thread while it waits to repeat a step ------------

    def before_vote(self) -> None:
        """List the mirror in the vote of a former migration source, whose target may have trained on."""
        with contextlib.closing(self._lookup):
            self._lookup.before_vote()

    def matches_update(self) -> bool | None:
        """Return whether the optimizers' tensors are as the last update left them, or None if that is not known."""
        if self._begun != self._session.machine.lineage or not (digest := self._mirror.digest):
            return None
        return digest_of(shard_of(self._tensors.mirroring.mirrored_optimizers()).contents(), CODEC) == digest

    def complete_logged_update(self, generation: int) -> bool:
        """After `before_restart`, stash the shared tensors of an uncommitted update. Returns False if that fails.

        Once all ranks have restarted, the plan includes that update if all their mirrors hold it.
        """
        session = self._session
        if self._logged_step <= session.machine.step_count:
            return True
        assert session.rank is not None
        try:
            stash_captured_shared(session, self._tensors, session.rank, generation)
        except MirrorError as error:
            session.log(f"cannot leave the tensors that the last logged update omits with the agent: {error}")
            return False
        return True

    def before_restart(self, generation: int, action: KeepState) -> bool:
        """Make sure that this worker's successor finds its tensors. Returns whether they replace a lost mirror.

        A lost node takes other ranks' mirrors with it, and those ranks cannot build new ones in mid-segment.
        """
        # To repeat a step, the training thread stashes too. A second writer would drop the index of a complete stash.
        with self._stashing:
            return self._stash(generation, action)

    def is_state_kept(self) -> bool:
        """After `before_restart`, ask the agents whether a successor would find the tensors of the last update."""
        if (kept_at := self._kept_at) is None:
            return False
        # A replica's mirror is stored under the same rank as the stash, but it may not fit this rank's snapshot.
        only_stashes = not (kept_at.is_mirrored or self._is_divided)
        session = self._session
        found = stored_digests(
            session, kept_at.rank, is_mirrored=kept_at.is_mirrored, only_stashes=only_stashes
        )
        return session.machine.lineage.digest in found

    def cancel_restart(self, *, in_same_generation: bool = False) -> None:
        """Resume the mirror if this thread's `before_restart` has stopped it, because the worker stays after all."""
        self._assignment.resume()
        # The first commit point of a new generation applies the assignment anyway.
        if in_same_generation:
            self._assignment.follow()

    def _stash(self, generation: int, action: KeepState) -> bool:
        session = self._session
        node = self._assignment.node
        rank = session.rank if node else stash_rank(self._tensors)
        self._kept_at = None if rank is None else _StateLocation(rank, is_mirrored=bool(node))
        if rank is None or not must_stash(action, is_mirrored=bool(node)):
            return False
        digest = self._mirror.digest if node and self._begun == session.machine.lineage else ""
        own = session.identity.node
        if node:
            self._assignment.suspend(rank, generation)
        try:
            stash_shared(session, self._tensors, rank, generation)
        except MirrorError as error:
            session.log(f"cannot leave the tensors that mirrors omit with the agent of {own}: {error}")
        if self.is_state_kept():
            return False
        try:
            stash_tensors(session, self._tensors, rank, generation, digest)
        except MirrorError as error:
            # An agent admits one writer for all replicas of a shard, so it is normal for the others to end here.
            outlook = "no mirror holds this rank's tensors" if node else "one replica's stash is enough"
            session.log(f"this rank has left no stash with the agent of {own} ({error}); {outlook}")
            return False
        session.log(f"no mirror holds this rank's tensors, so they were left with the agent of {own}")
        if node:
            session.link.send(MirrorChanged(worker=session.worker, rank=rank, node=node, covered_on=own))
        return bool(node)
