"""Keep a rank's mirror able to rebuild its last committed step. See keepstep/worker/mirror/README.md."""

from __future__ import annotations

import functools
import math
import threading
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from itertools import chain
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from keepstep import clock
from keepstep.core.types import Lineage
from keepstep.worker.mirror import fingerprints, sizing
from keepstep.worker.mirror.attachments import AttachmentCost
from keepstep.worker.mirror.gradients import GradientLog
from keepstep.worker.mirror.host_copies import AfterCopies
from keepstep.worker.mirror.layout import MirrorLayout
from keepstep.worker.mirror.log import RebuildPlanLog
from keepstep.worker.mirror.observer import ReplayObserver, StepCheck
from keepstep.worker.mirror.rebuild import Rebuilt
from keepstep.worker.mirror.rebuild_check import RebuildCheck, check_separate_memory
from keepstep.worker.mirror.rebuild_plans import RebuildPlan, read_index
from keepstep.worker.mirror.shard.distribution import Sharding, UnusualGradients
from keepstep.worker.mirror.shard.shard import Codec, Shard, ShardContents, UnsupportedStateError
from keepstep.worker.mirror.shard.structure import PendingDescription
from keepstep.worker.mirror.survey import ShardSurvey, ShardSurveyor
from keepstep.worker.mirror.transport.client import MirrorClient
from keepstep.worker.mirror.transport.delay import MirrorDelay
from keepstep.worker.mirror.transport.uplink import Assignment, Uplink
from keepstep.worker.process import overhead

ACK_TIMEOUT_S = 8.0  # after an outage of three seconds, TCP's next retransmission can come at 6.6 s
_DIGEST_WAIT_S = 5.0
_NODES_PER_STEP = 3  # the old one, a newly assigned one, and the old one again if that fails
_HOOK_KEY: Any = "keepstep-mirror"  # PyTorch's own keys are numbers
_ARGUMENTS = "is called with arguments"


@dataclass(frozen=True, slots=True)
class Coverage:
    """The condition of the mirror. The fields are those of `MirrorChanged`."""

    node: str = ""
    covered_on: str = ""
    failure: Any = ""
    reason: str = ""
    memory_bytes: int = 0
    step_bytes: int = 0
    interval: int = 0
    delay_percent: int = 0
    bytes_per_s: int = 0
    step_s: float = 0.0
    network: Any = ""


class ShardMirror:
    """Writes a rank's mirror. Its methods never raise, and do nothing while no node is assigned.

    The training thread calls `begin_step` between steps and `log_update` before each commit barrier. With
    `resumes_script`, `begin_step` does not wait for a GPU. A thread then completes it under `_lock`, or else the
    training thread's next call does.

    Args:
        shard: Returns what to mirror.
        collectives: Returns the number of collectives that the rank has issued.
        on_change: Called on the training thread when the coverage changes.
        timeout_s: The longest wait for an acknowledgement, apart from the time that the bytes need.
        cancelled: Ends a wait early, without failing the mirror. See `wake`.
        resumes_script: A replacement continues the script at the update, as in transparent mode. Each step
            then has one optimizer, and `begin_step` directly follows its update.
        during_backward: Send gradients from hooks on the parameters.
        own_node: The node that runs the rank.

    Attributes:
        inexact_reason: Why the mirror's promise for the last step was wrong, or "". A rank that died in the same step
            may have made the same mistake, so its rebuilt state cannot be called exact.
    """

    def __init__(
        self,
        client: MirrorClient,
        shard: Callable[[], Shard],
        codec: Codec,
        *,
        collectives: Callable[[], int],
        on_change: Callable[[Coverage], None],
        timeout_s: float = ACK_TIMEOUT_S,
        cancelled: Callable[[], bool] = lambda: False,
        resumes_script: bool = False,
        during_backward: bool = True,
        own_node: str = "",
    ) -> None:
        self._shard = shard
        self._codec = codec
        self._on_change = on_change
        self._resumes_script = resumes_script
        self._during_backward = during_backward
        self._uplink = Uplink(client, timeout_s, cancelled, own_node)
        self._observer = ReplayObserver(codec, collectives, client.warn)
        self.coverage = Coverage()
        self.inexact_reason = ""
        self._digest = ""
        # Only transparent mode holds the tensors between two updates anyway.
        self._surveyor = ShardSurveyor(codec, reuses=resumes_script)
        self._lock = threading.RLock()
        self._late_check: AfterCopies | None = None
        self._was_predicted = False  # whether the last step changed only what a replay repeats
        self._lineage: Lineage | None = None  # of the live state
        self._next: Lineage | None = None  # after the logged update
        self._extra = b""
        self._promised = False  # whether a replacement may rely on the logged update
        self._rebuilt: Rebuilt | None = None
        self._layout: MirrorLayout | None = None
        self._gradients: GradientLog | None = None
        self._check: RebuildCheck | None = None
        self._log: RebuildPlanLog | None = None
        self._retired: list[GradientLog] = []
        self._hooked: list[dict[Any, Any]] = []
        self._is_wrapped = False  # whether the logged update is that of a wrapper's inner optimizers
        self._written: set[int] = set()  # groups that the script changed before the last logged update
        self._resent: set[int] = set()  # groups that have needed a base outside of their turn
        self._deferred: set[int] = set()  # those that need a base before the next logged update
        self._unusual = UnusualGradients()
        self._shardings: dict[str, Sharding] = {}  # of the unusual gradients in the last logged update
        self._estimate = sizing.Estimate(0, 0, 0)
        self._estimated_for: object = None
        self._attached = AttachmentCost()
        self._unsupported = ""
        self._closed = False

    # ---- any thread -----------------------------------------------------------------------------

    def assign(self, node: str, rank: int, generation: int) -> None:
        """Mirror to `node` from the next step or barrier on. An empty name stops mirroring."""
        self._uplink.wanted = Assignment(node, rank, generation) if node else None
        self._uplink.wake()

    def wake(self) -> None:
        """Make a running wait call `cancelled` again."""
        self._uplink.wake()

    @property
    def reachable(self) -> tuple[Lineage, ...]:
        """The lineages that the mirror has acknowledged. After a move, the earlier ones are on its former node."""
        uplink = self._uplink
        step = 0 if self._lineage is None else self._lineage.step
        earlier = [lineage for lineage in uplink.former_lineages if lineage.step == step - 1]
        return tuple(dict.fromkeys([*earlier, *uplink.reachable()]))

    @property
    def digest(self) -> str:
        """`fingerprints.digest_of` the shard at the last `begin_step`, or "" if that is not known."""
        if (late_check := self._late_check) is not None:
            clock.wait(late_check.ended.wait, _DIGEST_WAIT_S)
        return self._digest

    @property
    def has_full_snapshots(self) -> bool:
        """Whether a step changes something that no replay repeats, and is reachable only once it has ended."""
        findings = self._observer.findings
        return bool(findings.unpredictable or findings.unreplayable)

    @property
    def peak_bytes(self) -> int:
        """The most memory that the mirror has held, as measured by its agent."""
        return self._uplink.peak_bytes

    # ---- the training thread --------------------------------------------------------------------

    def adopt(self, rebuilt: Rebuilt) -> None:
        """Continue where the rank's previous worker ended. Call after `rebuild`, before `begin_step`."""
        self._finish_check()
        self._observer.findings, self._observer.prediction = rebuilt.findings, None
        self._uplink.inherit(rebuilt.node)
        self._rebuilt, self._lineage, self._next = rebuilt, None, None
        self.coverage = replace(self.coverage, covered_on=rebuilt.node)

    def begin_step(self, lineage: Lineage, extra: bytes = b"") -> None:
        """Check the last update, and start sending this step's share of the snapshot.

        Args:
            lineage: That of the current state. Repeating it has no effect.
            extra: Returned by `rebuild`.
        """
        if lineage == self._lineage:
            return
        self._finish_check()
        followed = lineage == self._next
        self._digest = ""
        self._lineage, self._next, self._extra, self.inexact_reason = lineage, None, extra, ""
        self._unhook()
        self._guarded(lambda: self._begin_step(followed=followed))

    def log_update(
        self,
        lineage: Lineage,
        optimizer: Optimizer | None,
        extra: bytes = b"",
        *,
        attachments: Mapping[str, Tensor] | None = None,
        deferred: bool = False,
    ) -> bool:
        """Send the update that leads to `lineage`, and wait for the mirror. Returns whether the rank is covered.

        Args:
            optimizer: The first to step. None if the step has no update.
            extra: Returned by `extras`, if the rank dies before it begins the next step.
            attachments: Flat uint8 tensors by checksum, which stay while `lineage` is reachable.
            deferred: The optimizer runs only after `begin_step`. The logged update then changes nothing, and only
                holds the gradients. Requires `resumes_script`.
        """
        self._finish_check()
        self._next = None
        self._attached.note(attachments or {})
        self._unhook()
        if self._lineage is not None and lineage.step == self._lineage.step + 1:
            work = functools.partial(self._log_update, lineage, optimizer, extra, attachments or {}, deferred)
            for _ in range(_NODES_PER_STEP):
                self._guarded(work)
                if not self._uplink.is_redirected or lineage in self.reachable:
                    break
        return bool(self.coverage.covered_on) and self._next is not None

    def before_optimizer(self, optimizer: Optimizer) -> None:
        """Call directly before an optimizer's update, if any of the script's code has run since `log_update`."""
        if self._next is not None:
            self._guarded(lambda: self._before_optimizer(optimizer))

    def note_arguments(self, optimizer: Optimizer) -> None:
        """Stop replaying an optimizer whose `step()` gets arguments, which the log does not hold."""
        self._finish_check()
        if (owner := self._shard().owner_of(optimizer)) is not None:
            self._observer.findings.unreplayable[owner] = _ARGUMENTS

    def remove_hooks(self) -> None:
        """Take the gradient hooks off the parameters until the next step. Call after the last backward pass."""
        for log in (self._gradients, *self._retired):
            if log is not None:
                log.remove_hooks()

    def flush(self) -> bool:
        """Wait, with a bound, until everything that was sent is acknowledged. Returns whether it is."""
        self._finish_check()
        done = self._uplink.flush()
        self._report(flushed=done and bool(self._uplink.reachable()))
        return done

    def close(self) -> None:
        """Stop for good. The mirror keeps its entries."""
        self._closed = True
        self._stop()
        self._unhook()

    # ---- between steps --------------------------------------------------------------------------

    @overhead.MIRROR
    def _begin_step(self, *, followed: bool) -> None:
        shard = self._shard()
        survey = self._surveyor.survey(shard)
        check = self._end_update(survey, followed=followed)
        layout = self._prepare(shard, survey, at_barrier=False)
        description = self._describe(shard, survey)
        late_check = check if check is not None and self._can_check_later(check, description) else None
        wrong = [] if check is None or late_check is not None else self._conclude(check)
        self._update_estimate(shard, survey)
        self._uplink.review_memory()
        if (log := self._log) is not None:
            applied = self._take_applied(log, was_applied=check is not None)
            due = self._advance(log, applied, is_wrong=bool(wrong))
            log.send_bases(layout, survey, due | layout.groups_of(wrong))
            if late_check is None:
                self._offer_step(log, applied, description, is_wrong=bool(wrong))
            log.publish()
            if late_check is not None:
                work = functools.partial(self._check_late, late_check, log, applied, description)
                self._late_check = AfterCopies([*late_check.copies, *description.copies], work, self._lock)
            if self.inexact_reason:
                self._uplink.flush()  # until then, the mirror would rebuild a wrong state
                self._uplink.discard_obsolete()  # and so would one that it has just left
        assert self._gradients is not None
        # Hooks send only copies, so they have no work if the gradients are on the host and are read in place.
        if self._during_backward and not (survey.is_on_host and self._uplink.avoids_host_copies):
            self._gradients.watch(shard)
        self._report(flushed=False)

    def _end_update(self, survey: ShardSurvey, *, followed: bool) -> StepCheck | None:
        """Return the check of the logged update, or None if that has not led to the current state."""
        observer = self._observer
        current = survey.fingerprinter.take()
        has_just_ended = self._resumes_script and not self._is_wrapped
        if has_just_ended and followed and observer.prediction is not None:
            for owner in observer.prediction.begun:
                observer.update_ended(owner, current)
        if followed and observer.was_applied():
            return observer.step_ended(current)
        observer.prediction = None
        observer.changes(current)
        self._digest = fingerprints.digest(observer.expected)
        return None

    def _conclude(self, check: StepCheck) -> list[str]:
        """Read the checksums, and return the names that a replay would get wrong."""
        assert self._layout is not None
        wrong, reason = self._observer.conclude(check)
        self._note_deviation(reason)
        self._digest = fingerprints.digest(self._observer.expected)
        self._was_predicted = not wrong
        if reason:
            self._resent |= self._layout.groups_of(wrong)
        return wrong

    def _can_check_later(self, check: StepCheck, description: PendingDescription) -> bool:
        """Return whether the check would wait for a GPU, although it is not expected to ask for any base.

        Its result is not urgent if a replacement makes the update itself, since the mirror then promises none.
        """
        assert self._layout is not None
        logged = None if self._log is None else self._log.pending
        return (
            self._resumes_script
            and self._was_predicted
            and not check.wrong
            and logged is not None
            and logged.layout == self._layout.digest
            and description.is_immutable
            and any(copy.is_on_gpu for copy in check.copies)
        )

    def _check_late(
        self,
        check: StepCheck,
        log: RebuildPlanLog,
        applied: RebuildPlan | None,
        description: PendingDescription,
    ) -> None:
        """Complete `begin_step` on any thread. The script runs meanwhile, so its tensors must not be read."""
        assert self._layout is not None
        wrong = self._conclude(check)
        self._deferred |= self._layout.groups_of(wrong)
        if self._uplink.wanted is not None and self._uplink.is_open:
            assert self._gradients is not None
            self._offer_step(log, applied, description, is_wrong=bool(wrong))
            # Backward may have sent gradients by now, which no plan names yet.
            log.publish(self._gradients.sent_keys())

    def _finish_check(self) -> None:
        if self._late_check is not None:
            self._guarded(self._late_check.finish)
            self._late_check = None

    def _take_applied(self, log: RebuildPlanLog, *, was_applied: bool) -> RebuildPlan | None:
        """Return the plan that ends with the logged update, if that has led to the current state."""
        applied, log.pending = log.pending, None
        if applied is None or not was_applied:
            return None
        # Whatever else a wrapper has changed gets a new base.
        return applied.with_last_update(replayable=True) if self._is_wrapped else applied

    def _advance(self, log: RebuildPlanLog, applied: RebuildPlan | None, *, is_wrong: bool) -> set[int]:
        """Bring the working plan to the current step. Returns the groups whose bases are due."""
        layout, lineage = self._layout, self._lineage
        assert layout is not None
        assert lineage is not None
        log.working = applied if applied is not None and applied.layout == layout.digest else None
        oldest = lineage.step - (not self._resumes_script)  # another rank's snapshot may still be on its way
        if log.working is not None and any(one.step >= oldest for one in self._uplink.reachable()):
            self._uplink.discard_obsolete()
        log.withdraw(lambda other: not (other == lineage or oldest <= other.step < lineage.step))
        if is_wrong and not self._resumes_script:
            log.withdraw(lambda other: other == lineage)
        due = self._start(log)
        assert log.working is not None
        period = self._estimate.period
        due |= {
            group
            for group in log.working.logged_groups() - self._deferred
            if (lineage.step - group) % period == 0
        }
        log.publish()  # makes room for the new bases
        return due

    def _offer_step(
        self,
        log: RebuildPlanLog,
        applied: RebuildPlan | None,
        description: PendingDescription,
        *,
        is_wrong: bool,
    ) -> None:
        """Send the current step's description and fingerprints, and add them to the next index."""
        self._send_state(log, description)
        assert log.working is not None
        if not self._resumes_script:
            log.offer(log.working)
        elif applied is not None:
            applied = applied.with_last_update(replayable=False) if is_wrong else applied
            log.offer(replace(applied, state=log.working.state, digest=log.working.digest))

    def _start(self, log: RebuildPlanLog) -> set[int]:
        """Make sure that there is a working rebuild plan. Returns the groups that it has no base for."""
        layout, lineage = self._layout, self._lineage
        assert layout is not None
        assert lineage is not None
        rebuilt, self._rebuilt = self._rebuilt, None
        if log.working is not None:
            return set()
        digest = fingerprints.digest(self._observer.expected)
        for rebuild_plan in log.offered:
            same = rebuild_plan.digest == digest or (
                rebuilt is not None and rebuilt.continues(rebuild_plan, digest)
            )
            usable = rebuild_plan.layout == layout.digest and all(
                update.replayable for update in rebuild_plan.updates
            )
            if rebuild_plan.lineage == lineage and same and usable:
                log.working = rebuild_plan
                return set()
        log.working = RebuildPlan(lineage, layout.digest)
        return set(range(len(layout.groups)))

    def _describe(self, shard: Shard, survey: ShardSurvey) -> PendingDescription:
        """Describe the shard. Raises UnsupportedStateError if a rebuild could not recreate it from that."""
        assert self._check is not None
        if self._resumes_script and not survey.was_described:
            check_separate_memory(survey.contents)
        description = survey.describe(shard)
        self._check.check_state(shard, survey, description)
        return description

    def _send_state(self, log: RebuildPlanLog, description: PendingDescription) -> None:
        expected = self._observer.expected
        state = (description.read(), expected, self._extra)
        log.send_state(self._codec.encode(state), fingerprints.digest(expected))

    def _note_deviation(self, reason: str) -> None:
        findings = self._observer.findings
        if reason and not self._resumes_script:
            findings.unpredictable = findings.unpredictable or reason
            self.inexact_reason = reason if self._promised else ""

    # ---- the update -----------------------------------------------------------------------------

    @overhead.MIRROR
    def _log_update(
        self,
        lineage: Lineage,
        optimizer: Optimizer | None,
        extra: bytes,
        attachments: Mapping[str, Tensor],
        deferred: bool,
    ) -> None:
        shard = self._shard()
        survey = self._surveyor.survey(shard)
        observer = self._observer
        # A GPU takes the checksums while the host predicts the update and prepares the gradients' comparison.
        current = survey.fingerprinter.take()
        layout = self._prepare(shard, survey, at_barrier=True)
        owner = None if optimizer is None else shard.owner_of(optimizer)
        members = shard.wrappers.get(owner or "", ())
        prediction = observer.predict(
            shard, None if deferred else optimizer, lineage.step - 1, alone=self._resumes_script
        )
        self._is_wrapped = bool(members) and not deferred
        self._promised = observer.is_reliable(prediction) and not self._is_wrapped
        if (log := self._log) is None:
            observer.changes(current)
        else:
            assert self._gradients is not None
            names = list(chain.from_iterable(prediction.gradients.values()))
            shardings: dict[str, Sharding] = {}  # an update with unusual gradients is never predicted
            if (
                self._resumes_script
                and optimizer is not None
                and (deferred or members or not prediction.complete)
            ):
                names = list(shard.names.values()) if owner is None else shard.stepping(owner)
                names = [*names, *chain.from_iterable(map(shard.stepping, members))]
                shardings = self._unusual.find(
                    dict(zip(names, map(shard.tensors.__getitem__, names), strict=True))
                )
            if shardings != self._shardings:
                self._shardings = shardings
                self._update_estimate(shard, survey)
            gradients = shard.gradients(names)
            finished = self._gradients.finish(gradients)
            assert self._check is not None
            self._check.check_gradients(shard, self._gradients.plans.values(), shardings)
            changed = observer.changes(current)
            is_new = log.working is None or log.working.layout != layout.digest
            if is_new:
                log.working = None
            stale, self._deferred = layout.groups_of(changed) | self._deferred, set()
            if self._resumes_script:
                self._resent |= stale & self._written
                self._written = stale
            # Fingerprints do not show a state tensor's shape or device.
            is_restructured = self._resumes_script and not survey.was_described
            if is_new or changed or stale or is_restructured:
                log.send_bases(layout, survey, self._start(log) if is_new else stale)
                self._send_state(log, self._describe(shard, survey))
            if is_new and not self._resumes_script and log.working is not None:
                log.offer(log.working)
            if deferred:
                self._deferred = layout.groups_of(gradients)
                self._resent |= self._deferred
            pending = log.send_update(
                lineage,
                finished,
                self._codec.encode((list(prediction.settings.items()), extra, shardings)),
                replayable=(prediction.complete and not self._is_wrapped) or not self._resumes_script,
                attachments=attachments,
            )
            # It has copies of the gradients that are not contiguous, and a trial may need their memory.
            del finished
            if self._promised or self._resumes_script:
                log.offer(pending)
            log.publish()
        self._next = lineage
        # This frees the copies that were sent, so that a trial can have their memory.
        flushed = self._uplink.end_step(self._estimate.memory_bytes + self._attached.memory_bytes)
        if self._is_wrapped:
            for member in map(shard.optimizers.__getitem__, prediction.settings):
                self._hook(member._optimizer_step_pre_hooks, self._before_inner_step)
        elif owner is not None and not deferred:
            self._observe(shard, owner, survey.contents, check=False)
        self._surveyor.before_update()
        self._report(flushed=flushed)

    @overhead.MIRROR
    def _before_optimizer(self, optimizer: Optimizer) -> None:
        prediction = self._observer.prediction
        if prediction is None or (owner := prediction.shard.owner_of(optimizer)) is None:
            return
        self._observe(prediction.shard, owner, prediction.shard.contents(), check=True)
        deviates = owner in prediction.deviations or owner not in prediction.settings
        if deviates and self._promised and self._log is not None and self._uplink.is_open:
            self._log.withdraw(lambda lineage: lineage == self._next)
            self._log.publish()
            self._uplink.flush()

    def _before_inner_step(self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        if all(value is None for value in (*args[1:], *kwargs.values())):
            self._before_optimizer(optimizer)
        else:  # an update that was not observed gets new bases
            self.note_arguments(optimizer)

    def _observe(self, shard: Shard, owner: str, contents: ShardContents, *, check: bool) -> None:
        self._observer.update_begins(owner, contents, check=check)
        if self._resumes_script and not self._is_wrapped:
            return
        # This hook runs before the script's own, whose changes a replay would not repeat.
        hooks: Any = shard.optimizers[owner]._optimizer_step_post_hooks
        self._hook(hooks, lambda *_: self._observer.update_ended(owner))
        hooks.move_to_end(_HOOK_KEY, last=False)

    def _hook(self, hooks: dict[Any, Any], work: Callable[..., None]) -> None:
        hooks[_HOOK_KEY] = torch.compiler.disable(lambda *call: self._guarded(functools.partial(work, *call)))
        self._hooked.append(hooks)

    def _unhook(self) -> None:
        while self._retired:
            self._retired.pop().close()
        while self._hooked:
            self._hooked.pop().pop(_HOOK_KEY, None)

    # ---- set-up and reports ---------------------------------------------------------------------

    def _prepare(self, shard: Shard, survey: ShardSurvey, *, at_barrier: bool) -> MirrorLayout:
        """Follow changes of the shard's tensors and of the assignment."""
        if self._layout is None or self._layout.signature != survey.signature:
            if self._gradients is not None:
                self._gradients.close()
            self._layout, self._resent, self._deferred = MirrorLayout(shard, survey.contents), set(), set()
            self._gradients = GradientLog(self._layout, self._uplink, self._guarded)
            self._check = RebuildCheck(self._layout, self._codec)
            self._update_estimate(shard, survey)
        assert self._lineage is not None
        assert self._gradients is not None
        self._uplink.step = self._lineage.step
        inherited = self._uplink.connect(
            lambda: self._estimate.memory_bytes + self._attached.memory_bytes, at_barrier=at_barrier
        )
        if inherited is not None:
            self._log = RebuildPlanLog(
                self._uplink, lambda: self._observer.findings, read_index(inherited)[0]
            )
            self._gradients.forget()
        elif not self._uplink.is_open:
            self._log = None
        return self._layout

    def _update_estimate(self, shard: Shard, survey: ShardSurvey) -> None:
        layout, unreplayable = self._layout, self._observer.findings.unreplayable
        assert layout is not None
        contents, sizes = survey.contents, survey.sizes
        inputs = (layout, sum(sizes.values()), len(self._resent), len(unreplayable), self._shardings)
        if inputs == self._estimated_for:
            return
        unlogged = _parameters(shard, () if self._resumes_script else unreplayable)
        gradient_sizes = {name: contents.tensors[name].nbytes for name in layout.trained - unlogged}
        for name in gradient_sizes.keys() & self._shardings.keys():
            shape, _ = self._shardings[name]
            gradient_sizes[name] = math.prod(shape) * contents.tensors[name].itemsize
        groups = [
            sizing.GroupSize(
                layout.share(group, sizes),
                layout.share(group, gradient_sizes),
                group in self._resent,
            )
            for group in range(len(layout.groups))
        ]
        self._estimate = sizing.estimate(groups, keeps_last_update=self._resumes_script)
        self._estimated_for = inputs

    def _report(self, *, flushed: bool) -> None:
        uplink, findings = self._uplink, self._observer.findings
        failure, reason = (
            ("unsupported", self._unsupported) if self._unsupported else (uplink.failure, uplink.reason)
        )
        covered_on = uplink.node if flushed else self.coverage.covered_on
        if not failure:
            reason = next(
                (f"{owner} {why}" for owner, why in findings.unreplayable.items()), findings.unpredictable
            )
        cost = self._estimate
        delay = uplink.delay.result if uplink.failed_move is None else MirrorDelay()
        coverage = Coverage(
            uplink.node,
            "" if failure else covered_on,
            failure,
            reason,
            cost.memory_bytes + self._attached.memory_bytes,
            cost.traffic_bytes + self._attached.traffic_bytes,
            cost.period,
            delay.delay_percent,
            delay.bytes_per_s,
            delay.step_s,
            delay.network,
        )
        if (move := uplink.failed_move) is not None:
            coverage = replace(coverage, node=move.node, failure=move.failure, reason=move.reason)
        if uplink.node and coverage != self.coverage:
            self.coverage = coverage
            self._on_change(coverage)

    def _guarded(self, work: Callable[[], None]) -> None:
        """Run `work` if there is a mirror to write. Its errors end the mirror and not the training."""
        wanted = self._uplink.wanted
        if self._closed or self._unsupported or wanted is None:
            self._stop()
            return
        try:
            with self._lock, torch.no_grad():
                work()
        except (MemoryError, torch.OutOfMemoryError):
            self._stop()
            self._uplink.node = wanted.node
            self._uplink.fail("unreachable", "the worker had no memory for a copy")
            self._report(flushed=False)
        except Exception as error:
            self._stop()
            known = isinstance(error, UnsupportedStateError)
            self._unsupported = str(error) if known else f"{type(error).__name__}: {error}"
            self._uplink.node = wanted.node
            self._report(flushed=False)

    def _stop(self) -> None:
        """Close the connection and forget the log. Hooks stay until `_unhook`: this may run inside of one."""
        with self._lock:
            if self._late_check is not None:
                self._late_check.cancel()
                self._late_check = None
        self._surveyor.release()
        if self._layout is None and not self._uplink.node:
            return
        if self._gradients is not None:
            self._gradients.pause()
            self._retired.append(self._gradients)
        self._uplink.stop()
        self._layout = self._gradients = self._log = self._next = self._observer.prediction = None
        self.coverage = Coverage()


def _parameters(shard: Shard, owners: Iterable[str]) -> set[str]:
    return {name for owner in owners for name in shard.parameters.get(owner, ())}
