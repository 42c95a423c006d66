"""Rebuild plans name the entries that rebuild one step. A mirror's index lists its rebuild plans.

Entries are immutable, and one is deleted only by an index that no longer needs it. The index is replaced
atomically and after the entries that it names, so every listed step can be rebuilt at any moment.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from keepstep.core.types import Lineage

INDEX_KEY = "index"
_FORMAT = 1
_MAX_INDEX_BYTES = 64 << 20


@dataclass(frozen=True, slots=True)
class LoggedUpdate:
    """A logged update. Strings are the keys of entries."""

    step: int  # of the state that it applies to
    state: str  # that state's description and fingerprints
    settings: str  # the optimizers that step, with their hyperparameters
    gradients: Mapping[int, tuple[str, float]]  # by group, with the factor that clipping applied later
    replayable: bool = True  # if not, only the script's own optimizer can apply it


@dataclass(frozen=True, slots=True)
class RebuildPlan:
    """How to reach `lineage`: load each group's base at its step, and apply the updates in order."""

    lineage: Lineage
    layout: str
    bases: Mapping[int, tuple[int, str]] = field(default_factory=dict)  # step and key, by group
    updates: tuple[LoggedUpdate, ...] = ()
    state: str = ""  # the result's description; empty until the rank has finished the last update
    digest: str = ""  # of the result's fingerprints
    attachments: tuple[str, ...] = ()

    def keys(self) -> set[str]:
        found = {self.state, *self.attachments, *(key for _, key in self.bases.values())}
        for update in self.updates:
            found.update((update.state, update.settings), (key for key, _ in update.gradients.values()))
        return found - {""}

    def logged_groups(self) -> set[int]:
        """Return the groups that have been updated since their base."""
        return {group for update in self.updates for group in update.gradients}

    def rebased(self, bases: Mapping[int, str]) -> RebuildPlan:
        """Return the rebuild plan with new bases, which hold their groups as of its own step."""
        updates = (
            replace(update, gradients={g: one for g, one in update.gradients.items() if g not in bases})
            for update in self.updates
        )
        return replace(
            self,
            bases={**self.bases, **{group: (self.lineage.step, key) for group, key in bases.items()}},
            updates=tuple(update for update in updates if update.gradients),
        )

    def with_last_update(self, *, replayable: bool) -> RebuildPlan:
        return replace(self, updates=(*self.updates[:-1], replace(self.updates[-1], replayable=replayable)))

    def followed_by(
        self, update: LoggedUpdate, lineage: Lineage, attachments: tuple[str, ...] = ()
    ) -> RebuildPlan:
        return RebuildPlan(lineage, self.layout, self.bases, (*self.updates, update), attachments=attachments)


@dataclass(slots=True)
class Findings:
    """What a rank has learned about its optimizers. A successor inherits it."""

    verified: list[str] = field(default_factory=list)  # optimizers whose replay matched the live state
    unreplayable: dict[str, str] = field(default_factory=dict)  # with the reason
    followers: dict[str, list[str]] = field(default_factory=dict)  # the optimizers that step after each
    unpredictable: str = ""  # why the logged update may not be all that a step does


def encode_index(rebuild_plans: Iterable[RebuildPlan], findings: Findings) -> bytes:
    rows = [
        [
            [one.lineage.digest, one.lineage.step, one.lineage.tail],
            one.layout,
            list(one.bases.items()),
            [[u.step, u.state, u.settings, list(u.gradients.items()), u.replayable] for u in one.updates],
            one.state,
            one.digest,
            one.attachments,
        ]
        for one in rebuild_plans
    ]
    learned = [findings.verified, findings.unreplayable, findings.followers, findings.unpredictable]
    return zlib.compress(json.dumps([_FORMAT, rows, learned], separators=(",", ":")).encode(), 1)


def read_index(entries: Mapping[str, Any]) -> tuple[list[RebuildPlan], Findings]:
    """Return the complete rebuild plans and the findings in a mirror's listing. An unreadable index has none."""
    try:
        text = zlib.decompressobj().decompress(entries[INDEX_KEY].meta, _MAX_INDEX_BYTES)
        version, rows, learned = json.loads(text)
        if version == _FORMAT:
            return [one for one in map(_rebuild_plan, rows) if one.keys() <= entries.keys()], Findings(
                *learned
            )
    except (KeyError, TypeError, ValueError, zlib.error):
        pass
    return [], Findings()


def _rebuild_plan(row: Sequence[Any]) -> RebuildPlan:
    (digest, step, tail), layout, bases, updates, state, state_digest, attachments = row
    return RebuildPlan(
        Lineage(digest, step, tuple(tail)),
        layout,
        {group: (at, key) for group, (at, key) in bases},
        tuple(
            LoggedUpdate(
                at, before, settings, {group: (key, by) for group, (key, by) in gradients}, replayable
            )
            for at, before, settings, gradients, replayable in updates
        ),
        state,
        state_digest,
        tuple(attachments),
    )
