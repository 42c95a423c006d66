"""Compare what each step does to the shard with what its logged update would do.

An update is logged before the commit barrier, so the log is a prediction: these optimizers will step with
these inputs, and nothing else will change. The observer checks every prediction afterwards.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

import torch
from torch.optim import Optimizer

from keepstep.worker.mirror import replay, trial
from keepstep.worker.mirror.fingerprints import (
    Checksummer,
    Checksums,
    Fingerprinter,
    Fingerprints,
    PendingFingerprints,
    differences,
    own_name,
)
from keepstep.worker.mirror.host_copies import HostCopy
from keepstep.worker.mirror.rebuild_plans import Findings
from keepstep.worker.mirror.shard.shard import Codec, Shard, ShardContents, present_gradients

EARLY_TRIALS = 3  # an optimizer's first updates; the very first one only creates its state
TRIAL_INTERVAL = 64  # steps between later trials
_NO_ROOM = (
    "the GPU has no room to check that the mirror can repeat the updates of optimizer {owner} for all parameters. "
    "If it cannot, a recovery from the mirror will fail. Leave more GPU memory free to have this checked"
)


@dataclass(frozen=True, slots=True)
class UpdateResult:
    """The fingerprints right after an update. Only those of `names` are its result."""

    fingerprints: PendingFingerprints
    names: list[str]

    def read(self) -> Fingerprints:
        found = self.fingerprints.read()
        return dict(zip(self.names, map(found.__getitem__, self.names), strict=True))


@dataclass(frozen=True, slots=True)
class StepCheck:
    """The comparison that remains after a step. It refers to no tensor and no optimizer of the script.

    Attributes:
        current: Of the whole shard at the step's end.
        wrong: The names that a replay is already known to get wrong, for the `reasons`.
    """

    results: list[UpdateResult]
    current: PendingFingerprints
    wrong: list[str]
    reasons: list[str]

    @property
    def copies(self) -> list[HostCopy]:
        """All that the comparison needs from the devices."""
        return [
            *self.current.copies,
            *(copy for result in self.results for copy in result.fingerprints.copies),
        ]


@dataclass(slots=True)
class Prediction:
    """The update that a step is expected to apply."""

    shard: Shard
    step: int  # the number of updates before it
    settings: dict[str, bytes]  # of the optimizers that can be replayed, in the order of their steps
    gradients: dict[str, list[str]]  # the parameters that each of them updates
    complete: bool  # whether these are all the optimizers that are expected to step
    inputs: dict[str, Checksums] = field(default_factory=dict)  # of each optimizer's gradients
    begun: list[str] = field(default_factory=list)
    results: dict[str, UpdateResult] = field(default_factory=dict)
    trials: dict[str, trial.ReplayTrial] = field(default_factory=dict)
    deviations: dict[str, str] = field(default_factory=dict)  # by optimizer
    collectives: int = 0  # when the latest update began


class ReplayObserver:
    """Tracks the fingerprints that a replay of the log would produce."""

    def __init__(self, codec: Codec, collectives: Callable[[], int], warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._codec = codec
        self._collectives = collectives
        self.findings = Findings()
        self.expected: Fingerprints = {}
        self.prediction: Prediction | None = None
        self._updates: Counter[str] = Counter()
        self._trial_intervals: dict[str, int] = {}  # the number of the one with each optimizer's last trial
        self._tried: Counter[str] = Counter()  # parameters, so that trials rotate through them

    def changes(self, current: PendingFingerprints) -> list[str]:
        """Return what differs from the expected state, and expect the current state from now on."""
        found = current.read()
        changed, self.expected = differences(self.expected, found), found
        return changed

    def predict(self, shard: Shard, optimizer: Optimizer | None, step: int, *, alone: bool) -> Prediction:
        """Predict a step whose first update is by `optimizer`. With `alone`, no other optimizer follows."""
        first = None if optimizer is None else shard.owner_of(optimizer)
        owners = [] if first is None else [first]
        if inner := shard.wrappers.get(first or ""):  # it is expected to step these, and to do nothing else
            owners = [owner for owner in inner if owner not in shard.wrappers]
        if first is not None and not alone:
            others = [one for one in shard.optimizers if one != first and _with_gradients(shard, one)]
            owners += [one for one in self.findings.followers.get(first, others) if one in shard.optimizers]
        unreplayable = self.findings.unreplayable
        for owner in owners:
            if owner not in unreplayable and (reason := replay.why_not_replayable(shard, owner)):
                unreplayable[owner] = reason
        logged = [owner for owner in owners if owner not in unreplayable]
        self.prediction = Prediction(
            shard,
            step,
            {owner: replay.settings_of(shard, owner, self._codec) for owner in logged},
            {owner: _with_gradients(shard, owner) for owner in logged},
            complete=logged == owners and (optimizer is None or first is not None),
        )
        if inner or not alone:
            self.prediction.inputs = {owner: self._gradient_checksums(owner) for owner in logged}
        return self.prediction

    def is_reliable(self, prediction: Prediction) -> bool:
        """Return whether a replacement may rely on a prediction that the rank did not live to check."""
        verified = all(owner in self.findings.verified for owner in prediction.settings)
        known = all(owner in self.findings.followers for owner in list(prediction.settings)[:1])
        return prediction.complete and verified and known and not self.findings.unpredictable

    def update_begins(self, owner: str, contents: ShardContents, *, check: bool) -> None:
        """Note that an optimizer is about to update. With `check`, compare its inputs with the logged ones."""
        prediction = self.prediction
        assert prediction is not None
        prediction.collectives = self._collectives()
        repeated = owner in prediction.results
        if owner not in prediction.begun:
            prediction.begun.append(owner)
        if owner not in prediction.settings:
            return
        if repeated:
            prediction.deviations[owner] = "steps twice in one step"
        elif check and not self._has_logged_inputs(owner, contents):
            prediction.deviations[owner] = "has inputs that change after the commit barrier"
        elif owner not in prediction.trials:
            self._prepare_trial(owner, contents)

    def update_ended(self, owner: str, current: PendingFingerprints | None = None) -> None:
        """Note the result of an update, without waiting for the device. `current` spares taking its fingerprints."""
        prediction = self.prediction
        if prediction is None or owner not in prediction.settings or owner not in prediction.begun:
            return
        if self._collectives() != prediction.collectives:
            self.findings.unreplayable[owner] = prediction.deviations[owner] = "communicates in its update"
        names = prediction.gradients[owner]
        if current is None:
            current = Fingerprinter(prediction.shard.contents(), self._codec, names, [owner]).take()
        prediction.results[owner] = UpdateResult(current, [*names, own_name(owner)])
        if owner in prediction.trials:
            with self._skipping_trial_without_memory(owner, prediction):
                prediction.trials[owner].update_ended(self._codec)

    def was_applied(self) -> bool:
        """Return whether the predicted update has run, unlike when the state was copied from elsewhere."""
        if (prediction := self.prediction) is None:
            return False
        return all(
            owner in prediction.results for owner in prediction.begun[:1] if owner in prediction.settings
        )

    def step_ended(self, current: PendingFingerprints) -> StepCheck:
        """Check the prediction, but for the fingerprints. Only a trial waits for the device. Call `conclude` next."""
        prediction, self.prediction = self.prediction, None
        assert prediction is not None
        guessed = bool(prediction.begun) and prediction.begun[0] not in self.findings.followers
        if prediction.begun:
            self.findings.followers[prediction.begun[0]] = prediction.begun[1:]
        in_order = [owner for owner in prediction.settings if owner in prediction.results]
        for owner in prediction.settings:
            if owner not in prediction.results or in_order != list(prediction.results):
                learned = guessed and owner not in prediction.begun
                prediction.deviations.setdefault(owner, "" if learned else "does not step in a fixed order")
        for owner, result in prediction.results.items():
            self._updates[owner] += 1
            if owner in prediction.trials and owner not in prediction.deviations:
                with self._skipping_trial_without_memory(owner, prediction):
                    failure = prediction.trials[owner].failure_reason(result.read(), self._codec)
                    self._judge(owner, failure, prediction)
        wrong = [name for owner in prediction.deviations for name in prediction.gradients[owner]]
        reasons = [f"{owner} {reason}" for owner, reason in prediction.deviations.items() if reason]
        return StepCheck(list(prediction.results.values()), current, wrong, reasons)

    def conclude(self, check: StepCheck) -> tuple[list[str], str]:
        """Return what a replay of the step would get wrong, and why."""
        for result in check.results:
            self.expected.update(result.read())
        changed = self.changes(check.current)
        reasons = check.reasons + [f"{name} changes outside of a replayable update" for name in changed[:1]]
        return check.wrong + changed, next(iter(reasons), "")

    def _judge(self, owner: str, failure: str | None, prediction: Prediction) -> None:
        if failure:
            self.findings.unreplayable[owner] = prediction.deviations[owner] = failure
        elif owner not in self.findings.verified:
            self.findings.verified.append(owner)

    def _prepare_trial(self, owner: str, contents: ShardContents) -> None:
        prediction, updates = self.prediction, self._updates[owner]
        assert prediction is not None
        # All ranks wait for a trial. So the job's step decides, and not the count of a worker that may be newer.
        interval = prediction.step // TRIAL_INTERVAL
        is_new = updates < EARLY_TRIALS or owner not in self.findings.verified
        if not (is_new or interval != self._trial_intervals.get(owner)):
            return
        if not (names := prediction.gradients[owner]):
            return
        self._trial_intervals[owner] = interval
        choice = trial.choose(prediction.shard, owner, names, contents, self._tried[owner])
        self._tried[owner] += len(choice.names) + len(choice.skipped)
        # During the first updates, the budget may not know yet how much the script leaves free.
        if choice.skipped and updates >= EARLY_TRIALS - 1:
            self._warn(_NO_ROOM.format(owner=owner))
        if not choice.names:
            return
        gradients = prediction.shard.gradients(choice.names)
        with self._skipping_trial_without_memory(owner, prediction):
            prediction.trials[owner] = trial.ReplayTrial(
                prediction.shard, owner, contents, gradients, prediction.settings[owner], choice.shortened
            )

    @contextlib.contextmanager
    def _skipping_trial_without_memory(self, owner: str, prediction: Prediction) -> Iterator[None]:
        """Such a trial neither passes nor fails. An optimizer that has passed none gets another in its next update."""
        try:
            yield
        except torch.OutOfMemoryError:
            prediction.trials.pop(owner, None)
            self._warn(_NO_ROOM.format(owner=owner))

    def _has_logged_inputs(self, owner: str, contents: ShardContents) -> bool:
        prediction = self.prediction
        assert prediction is not None
        shard, names = prediction.shard, prediction.gradients[owner]
        if _with_gradients(shard, owner) != names or replay.why_not_replayable(shard, owner):
            return False
        state = Fingerprinter(contents, self._codec, names, [owner]).take()
        gradients = self._gradient_checksums(owner)
        expected = dict(self.expected)
        for earlier in prediction.results.values():
            expected.update(earlier.read())
        return (
            not differences(expected, state.read())
            and gradients.read() == prediction.inputs[owner].read()
            and replay.settings_of(shard, owner, self._codec) == prediction.settings[owner]
        )

    def _gradient_checksums(self, owner: str) -> Checksums:
        assert self.prediction is not None
        gradients = self.prediction.shard.gradients(self.prediction.gradients[owner])
        return Checksummer(list(gradients.values())).take()


def _with_gradients(shard: Shard, owner: str) -> list[str]:
    return list(present_gradients(shard.tensors, shard.stepping(owner)))
