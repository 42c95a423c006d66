"""Decides which of the differences between two setups may take effect.

A difference is judged by what holds it. Loops, loaders, streams and optimizers each accept a few known kinds of
changes, and refuse all others. A value that none of them depends on is a plain setting.
"""

from __future__ import annotations

import functools
import math
import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any

from torch.utils.data import BatchSampler

from keepstep.transparent.changes import positions
from keepstep.transparent.changes.positions import ITERABLE, POSITIONS, RunningLoader, attribute
from keepstep.transparent.changes.report import ChangeKind, Place, SettingChange, plain_value, readable
from keepstep.transparent.changes.usage import ScriptUsage
from keepstep.transparent.changes.versions import ABSENT, LOADER_INPUTS, HeapVersions, NodeVersions, node_of
from keepstep.transparent.snapshot.images.fields import BoxChildren, ReducedChildren
from keepstep.transparent.snapshot.images.nodes import HeapNode, edges
from keepstep.worker.tensors.schedules import STRUCTURAL_OPTIONS

# A loader or its sampler reads these when an epoch begins. They leave the number of its batches alone.
_SAMPLER_OPTIONS = ("shuffle", "weights", "indices", "replacement")
_LOADER_OPTIONS = ("num_workers", "prefetch_factor", "pin_memory", "persistent_workers")
_EPOCH_LENGTHS = ("num_samples", "_num_samples", "total_size")
_WORD = re.compile(r"[\w.+/-]+")

_NEXT_EPOCH = "the running epoch continues as it began"
_OLD_BATCHES = "the position in the data is counted in the old batches"
_OLD_STREAM = "a stream that depends on it is partly read"
_OLD_PERIOD = "the position in the data is counted with the old number of batches per step"


@dataclass(frozen=True, slots=True)
class SetupCauses:
    """Why the new setup may differ from the old one.

    Attributes:
        requests: The new text of each argument, variable, configuration file or line that the user has changed.
        own_files: The files that the setup has read, and that the job itself has written since the old setup.
    """

    requests: Sequence[str] = ()
    own_files: Sequence[str] = ()


class ChangeReview:
    """The decisions about `changes`. Call `run` once.

    Args:
        earlier: The changes that were applied in earlier training phases.

    Attributes:
        refused: Why the job cannot resume with these changes.
        skipped: The places that must keep their saved values.
        delayed: The places that take their new values, although the next step does not feel that.
        warnings: One phrase for each skipped or delayed change that the user may have meant.
    """

    def __init__(
        self,
        versions: HeapVersions,
        changes: Collection[SettingChange],
        usage: ScriptUsage,
        causes: SetupCauses,
        earlier: Sequence[SettingChange],
    ) -> None:
        self.refused: list[str] = []
        self.skipped: set[Place] = set()
        self.delayed: set[Place] = set()
        self.warnings: list[str] = []
        self._versions = versions
        self._changes = [
            change for change in changes if change.kind not in (ChangeKind.CLOCK, ChangeKind.CODE)
        ]
        self._usage = usage
        self._causes = causes
        self._earlier = earlier
        self._loaders = list(positions.running_loaders(versions))

    def run(self) -> None:
        """Fill in the attributes."""
        if self._causes.own_files:
            self._separate_progress()
            if not self._causes.requests:
                return
        # Only the first few refusals are shown, and a path tells the user most.
        for change in sorted(self._changes, key=lambda change: not change.has_text):
            if change.place not in self.skipped:
                self._judge(change)
        self._check_first_positions()
        self._check_open_files()
        for loader in self._loaders:
            self._check_loader(loader)
        if self.refused and not self._causes.requests:
            # The setup differs by chance, as without a seed. The user could undo nothing, so the saved run goes on.
            self.skipped = {change.place for change in self._changes}
            self.warnings = self.refused
            self.refused = []

    def _refuse(self, change: SettingChange, reason: str) -> None:
        if not any(text.startswith(f"{change.text}, ") for text in self.refused):
            self.refused.append(f"{change.text}, but {reason}")

    def _warn(self, places: set[Place], change: SettingChange, reason: str) -> None:
        places.add(change.place)
        self.warnings.append(f"{change.text}, but {reason}")

    # ---- single changes -------------------------------------------------------------------------

    def _judge(self, change: SettingChange) -> None:
        is_seed = "seed" in change.name.lower()
        if change.kind is ChangeKind.RANGE:
            self._judge_range(change)
        elif any(stream.include(change) for stream in self._streams):
            if is_seed or self._is_reordering(change):
                self._warn(self.skipped, change, "a stream continues in its saved order")
            else:
                self._refuse(change, _OLD_STREAM)
        elif is_seed and change.holder.saved not in self._consumed:
            self._warn(self.delayed, change, "the generators that were already seeded continue")
        elif loader := next((loader for loader in self._loaders if loader.sampler.include(change)), None):
            self._judge_sampler(change, loader)
        elif self._loaders and change.name in _LOADER_OPTIONS:
            self._warn(self.delayed, change, _NEXT_EPOCH)
        elif change.holder.saved in self._consumed:
            self._judge_sequence(change)
        elif self._is_reshaped_item(change):
            self._refuse(change, _OLD_BATCHES)
        elif change.has_text and any(reader.include(change) for reader in self._script_readers):
            if self._is_reordering(change):
                self._warn(self.skipped, change, "a stream continues in its saved order")
            else:
                self._refuse(change, _OLD_STREAM)
        elif type(change.now) is int and change.was is not ABSENT and change.name in self._units:
            self._refuse(change, "the script counts its position in units of the old value")
        elif self._needs_other_state(change):
            self._refuse(change, "that needs other optimizer state than the checkpoint has")

    def _judge_range(self, change: SettingChange) -> None:
        """A running range may only get another limit."""
        if change.was.step != change.now.step:
            self._refuse(change, "only the limit of a running loop can change")

    def _judge_sampler(self, change: SettingChange, loader: RunningLoader) -> None:
        if change.name in (*_SAMPLER_OPTIONS, *_EPOCH_LENGTHS):  # `_check_loader` judges the length
            self._warn(self.delayed, change, _NEXT_EPOCH)
        elif not (change.name == "batch_size" and self._counts_only_samples(change, loader)):
            self._refuse(change, _OLD_BATCHES)

    def _counts_only_samples(self, change: SettingChange, loader: RunningLoader) -> bool:
        """Return whether a loader cuts its next batch to the new size, and nothing else depends on that size."""
        saved, state = self._versions.saved, [loader.state.saved]
        sampler = attribute(saved, state, "_index_sampler")
        # The loader and its batch sampler each hold the size beside `sampler`.
        sizes = [other for other in self._changes if "sampler" in saved.table[other.holder.saved].children]
        holders = {name for size in sizes if size.name == change.name for name in size.names()[:-1]}
        return (
            not self._usage.has_library_loop
            and "islice" in BatchSampler.__iter__.__code__.co_names
            and saved.table[sampler[0]].name == "torch.utils.data.sampler.BatchSampler"
            and attribute(saved, sampler, "drop_last") is False
            and attribute(saved, state, "_num_workers") == 0
            and self._usage.measured().isdisjoint(holders)
        )

    def _judge_sequence(self, change: SettingChange) -> None:
        """A list that a loop runs over may only change in the items that are still to come."""
        versions, holder = self._versions, change.holder
        old, new = versions.first.table[holder.first], versions.new.table[holder.new]
        if old.kind == new.kind == "box" and self._start_alike(old, new, self._consumed[holder.saved]):
            return
        # The items of a large list cannot be compared. Without a new path, they are taken to be shuffled anew.
        if self._is_reordering(change) or (old.kind == "large" and not self._has_new_text):
            self._warn(self.skipped, change, "the running loop continues in its saved order")
        else:
            self._refuse(change, "a loop over the old items is running")

    def _start_alike(self, old: HeapNode, new: HeapNode, count: int) -> bool:
        """Return whether the two setups' sequences have the same class, attributes and first `count` items."""
        was = BoxChildren.of(old)
        now = BoxChildren.of(new)
        old_start = [was.cls, was.attributes, *was.contents[:count]]
        new_start = [now.cls, now.attributes, *now.contents[:count]]
        return len(now.contents) >= count and all(map(self._versions.is_same_in_new, old_start, new_start))

    def _is_reordering(self, change: SettingChange) -> bool:
        old = self._versions.first.table[change.holder.first]
        new = self._versions.new.table[change.holder.new]
        is_list = old.kind == "box" and old.name == "builtins.list"
        return is_list and sorted(map(repr, old.children)) == sorted(map(repr, new.children))

    def _is_reshaped_item(self, change: SettingChange) -> bool:
        is_reshaped = self._versions.saved.table[change.holder.saved].kind == "tensor"
        return is_reshaped and any(step.saved in self._consumed for step in change.holder.trail())

    def _needs_other_state(self, change: SettingChange) -> bool:
        group = self._versions.saved.table[change.holder.saved].children
        # Only SGD, which is known by its `nesterov`, creates a momentum buffer after its first update.
        is_structural = change.name in STRUCTURAL_OPTIONS or (
            change.name == "momentum" and "nesterov" not in group
        )
        was_on, is_on = (value is not ABSENT and value not in (None, 0) for value in (change.was, change.now))
        return "params" in group and is_structural and was_on != is_on

    @functools.cached_property
    def _streams(self) -> list[positions.ReaderInputs]:
        streams = [loader.stream for loader in self._loaders if loader.stream is not None]
        return streams + positions.library_streams(self._versions.saved)

    @functools.cached_property
    def _script_readers(self) -> list[positions.ReaderInputs]:
        return list(positions.script_readers(self._versions))

    @functools.cached_property
    def _units(self) -> set[str]:
        return self._usage.units(self._versions.counters)

    @functools.cached_property
    def _has_new_text(self) -> bool:
        return any(change.has_text for change in self._changes)

    @functools.cached_property
    def _consumed(self) -> dict[int, int]:
        """The number of items that a loop has taken, by sequence. A library's finished list of micro-batches is left out."""
        saved, consumed = self._versions.saved, {}
        for node in saved.table.values():
            if node.name != "iterator":
                continue
            iterator = ReducedChildren.of(node)
            if (items := node_of(saved, iterator.iterable)) is None:
                continue
            count = iterator.state or 0
            is_finished = items.kind == "box" and count >= len(BoxChildren.of(items).contents)
            if not (is_finished and self._usage.has_library_loop):
                [key] = iterator.iterable
                consumed[key] = count
        return consumed

    # ---- the positions at the first step --------------------------------------------------------

    def _check_first_positions(self) -> None:
        """Both setups must reach their first step at the same place, or else a step has another size now."""
        versions = self._versions
        differences = []
        for found in versions.common.values():
            was, now = self._first_positions(found) or (None, None)
            if was != now:
                differences.append(
                    f"{readable(versions.path(found))} was at {was} in the first step and is at {now}"
                )
        if not differences:
            return
        periods = [change for change in self._changes if "accum" in change.name.lower()]
        # A gradient scaler skips steps that overflow, and the script's own checkpoint moves its start.
        may_differ = self._causes.own_files or any(
            node.name.endswith("GradScaler") and attribute(versions.saved, [key], "_enabled") is True
            for key, node in versions.saved.table.items()
        )
        if periods:
            self._refuse(periods[0], _OLD_PERIOD)
        elif not may_differ:
            self.refused.append(f"{differences[0]}, but only the limit of a running loop can change")

    def _first_positions(self, found: NodeVersions) -> tuple[Any, Any] | None:
        """Return where a loop around `optimizer.step()` was in the first step of the old and of the new run."""
        versions = self._versions
        setups = ((versions.first, found.first), (versions.new, found.new))
        if any(found is loader.state for loader in self._loaders) and self._usage.has_library_loop:
            was, now = (attribute(image, [key], "_num_yielded") for image, key in setups)
            return was, now
        label = POSITIONS.get(versions.saved.table[found.saved].name)
        if label is None or not str(found.labels()[1]).startswith("<stack "):
            return None
        places = []
        for image, key in setups:
            children = edges(image.table[key], image.table)
            items = plain_value(image, children.get(ITERABLE))
            count = children.get(label) or 0
            places.append(items.start + (count - 1) * items.step if type(items) is range else count)
        return places[0], places[1]

    def _check_loader(self, loader: RunningLoader) -> None:
        versions, state = self._versions, loader.state
        path = readable(versions.path(state))
        for label in LOADER_INPUTS:
            old = attribute(versions.first, [state.first], label[1])
            if not versions.is_same_in_new(old, attribute(versions.new, [state.new], label[1])):
                self.refused.append(f"{path}.{label[1]} is of another kind now, but its epoch is running")
        was = positions.epoch_samples(versions.first, state.first)
        now = positions.epoch_samples(versions.new, state.new)
        if was is None or now is None or was == now:
            return
        text = f"an epoch of {path} had {was} samples and has {now}"
        if now < was or self._usage.has_library_loop:
            self.refused.append(f"{text}, but the position in the data is counted in the old epochs")
        else:
            self.warnings.append(f"{text}, but {_NEXT_EPOCH}")

    def _check_open_files(self) -> None:
        old = positions.files_being_read(self._versions.first)
        new = positions.files_being_read(self._versions.new)
        if not (old - new and new - old and positions.files_being_read(self._versions.saved)):
            return
        # A script may also pick its first file at random.
        added = min(new - old)
        is_meant = any(change.has_text and change.place not in self.skipped for change in self._changes)
        if is_meant or any(added.rpartition("/")[2] in request for request in self._causes.requests):
            self.refused.append(
                f"the script read {min(old - new)} and reads {added}, but the old data is partly read"
            )

    # ---- the job's own files --------------------------------------------------------------------

    def _separate_progress(self) -> None:
        """Any value may come from the job's own file, so only what the user has spelled out is a setting."""
        words = {word for request in self._causes.requests for word in _WORD.findall(request)}
        names = {word.rpartition(".")[2].strip("-+").replace("-", "_").lower() for word in words}
        values = {*words, *map(_number, words)} - {None}
        requested = list(self._earlier)
        for change in self._changes:
            value = _values(change)[1]
            is_named = change.name.lower() in names or change.kind is ChangeKind.RANGE
            if is_named and (type(value) is bool or str(value) in values or _number(str(value)) in values):
                requested.append(change)
        for change in self._changes:
            if self._causes.requests and any(_follows(change, known) for known in requested):
                continue
            root, *labels = change.labels()
            is_variable = len(labels) == 1 and type(labels[0]) is str
            if self._causes.requests and is_variable and change.is_new:
                continue
            self.skipped.add(change.place)
            is_used = not is_variable or self._usage.is_read_again(root, labels[0])
            if self._causes.requests and is_used and change.kind is not ChangeKind.RATE:
                self._refuse(
                    change, f"it may come from {self._causes.own_files[0]}, which the job itself wrote"
                )


def _number(word: str) -> float | None:
    try:
        return float(word)
    except ValueError:
        return None


def _values(change: SettingChange) -> tuple[Any, Any]:
    if change.kind is ChangeKind.RANGE:
        return change.was.stop, change.now.stop
    return change.was, change.now


def _follows(change: SettingChange, known: SettingChange) -> bool:
    """Return whether a change is a copy of a known one, a rate in proportion to it, or a path that contains it."""
    (was, now), (old, new) = _values(change), _values(known)
    if now is ABSENT or new is ABSENT:
        return False
    if all(isinstance(number, float) and number for number in (was, now, old, new)):
        return math.isclose(was * new, now * old)
    if change.has_text and known.has_text:
        return str(was).replace(str(old), str(new)) == str(now)
    if change.kind is ChangeKind.RANGE and type(old) is type(new) is int:  # as in `range(1, steps + 1)`
        return bool(was - old == now - new and abs(was - old) <= 1)
    # Two whole numbers easily agree by chance, such as a start step and an interval.
    return change.name == known.name and (was, now) == (old, new)
