"""Translates a checkpoint's record while the changed script warms up.

The result is a record that the new script could have made itself, so replacements, drills and later checkpoints
need not know about the change.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import inspect
import math
import os
from collections import Counter
from collections.abc import Callable, Mapping
from types import CodeType, FrameType
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from keepstep.transparent.capture import Captured, CommitPoint
from keepstep.transparent.changes.merge import HeapMerge
from keepstep.transparent.changes.relocation import OUTDATED, relocate
from keepstep.transparent.changes.report import ChangeKind, ChangeReport, SettingChange
from keepstep.transparent.changes.review import ChangeReview, SetupCauses
from keepstep.transparent.changes.schedules import replay_schedules
from keepstep.transparent.changes.sources import SourceEdit, instruction_at
from keepstep.transparent.changes.storages import StorageVersions
from keepstep.transparent.changes.usage import ScriptUsage
from keepstep.transparent.changes.versions import HeapVersions
from keepstep.transparent.collectives.operations.results import ResultRenaming
from keepstep.transparent.problems import RestoreError, list_reasons
from keepstep.transparent.records import CommitRecord, CommitState, Waypoint
from keepstep.transparent.snapshot.images.comparison import paths
from keepstep.transparent.snapshot.images.fields import ImportLocation, variable_names
from keepstep.transparent.snapshot.images.image import (
    Image,
    decode,
    encode,
    in_version_of,
    without_data,
    without_roots,
)
from keepstep.transparent.snapshot.interpreter.process import SETUP_ENVIRONMENT
from keepstep.transparent.snapshot.interpreter.stack import Stack, site_of
from keepstep.transparent.tensors.optim.optimizers import family_of
from keepstep.transparent.tensors.storages.pages import StorageRow

_SAVED = "saved "  # marks the sites that are not yet translated
_MAX_LISTED = 5
_MAX_LISTED_CHARS = 1000  # a long rejection is cut off, and the advice comes last
_OWN_FILE_ADVICE = ", or use another --checkpoint-dir to let the script continue from its own files"
_WORKER_POOL = "keepstep.transparent.loaders.pool.WorkerPool"


class RecordAdaptation:
    """Call `arrive` at each commit point of the warm-up, and `finish` at the last.

    Args:
        edits: The modules whose text has changed, by name.
        new_row: Reads a storage of the warm-up, by its slot.
        merges: Whether the new run's settings replace the saved ones.

    Attributes:
        record: What the warm-up must follow. The states at the sites that it has reached are translated.
        results: Finds the saved results of the warm-up's collectives.
        report: The outcome for the checkpoint's own state, once that is translated.
    """

    def __init__(
        self,
        record: CommitRecord,
        edits: Mapping[str, SourceEdit],
        new_row: Callable[[int], StorageRow],
        *,
        merges: bool,
    ) -> None:
        self.results = ResultRenaming(self._old_line)
        self.report = ChangeReport()
        self._edits, self._new_row, self._merges = edits, new_row, merges
        self._saved = record
        self._states: dict[int, CommitState] = {}  # translated, by step
        self._sites: dict[str, str] = {}  # the new name of each
        self._first_heaps: dict[str, tuple[bytes, ...]] = {}  # by new site
        self._segments: dict[int | None, bytes] = {}  # renamed results, by the waypoint's step
        self._native: Counter[str] = Counter()
        self._earlier: list[SettingChange] | None = None  # None until the first site is translated
        self._old_groups: dict[int, dict[str, Any]] = {}
        self._old_place = functools.cache(self._find_old_place)
        self.record = self._translated_record()

    @property
    def has_new_paths(self) -> bool:
        """Whether the script may write to other directories than before."""
        is_edited = not all(edit.is_cosmetic for edit in self._edits.values())
        return is_edited or any(change.has_text for change in self._earlier or ())

    def arrive(
        self, point: CommitPoint, captured: Captured, waypoint: Waypoint | None, causes: SetupCauses
    ) -> None:
        """Translate the states at this site. `waypoint` began the segment that has just run. Raises RestoreError."""
        site, own = self._old_site(point, captured.state), captured.state
        if self.results.unknown:
            raise RestoreError(
                f"{self.results.unknown[0]} is new, and a resuming rank runs that code without peers"
            )
        if waypoint is not None or not self._segments:
            self._segments[None if waypoint is None else waypoint.start.step] = self.results.renamed()
        self._native = captured.native
        if site in self._sites:
            return
        self._sites[site], route, new = own.site, self._saved.route, decode(own.heap)
        first = (
            relocate(decode(route.first_heaps[site]), self._edits, new) if site in route.first_heaps else None
        )
        self._first_heaps[own.site] = (
            without_data(own.heap) if self._merges or first is None else encode(first)
        )
        lines = [_new_lines(edit) for edit in self._edits.values() if not edit.is_cosmetic]
        causes = dataclasses.replace(causes, requests=[*causes.requests, *lines])
        changes = list(self._earlier or ())
        for state in (*(other.start for other in route.waypoints), self._saved.state):
            if state.site == site:
                changes += self._translate(state, first, own, new, point, causes)
        self._earlier = changes
        self.record = self._translated_record()

    def finish(self) -> CommitRecord:
        """Return the record whose route is the one that this warm-up has taken. Other sites count as new again."""
        waypoints = tuple(
            dataclasses.replace(waypoint, results=self._segments[waypoint.start.step])
            for waypoint in self.record.route.waypoints
            if waypoint.start.step in self._segments
        )
        route = dataclasses.replace(
            self.record.route,
            setup_results=self._segments[None],
            waypoints=waypoints,
            sites=tuple(self._sites.values()),
            native=self._native,
            first_heaps=self._first_heaps,
        )
        return CommitRecord(self.record.state, route)

    def use_old_settings(self, optimizer: Optimizer) -> contextlib.ExitStack:
        """Put back the saved hyperparameters, for an update that the other ranks made before the checkpoint."""
        undo = contextlib.ExitStack()
        for group in (group for member in family_of(optimizer) for group in member.param_groups):
            old = self._old_groups.get(id(group), {})
            undo.callback(group.update, {name: group[name] for name in old if name in group})
            group.update(old)
        return undo

    def changes(self, optimizer: Optimizer) -> tuple[list[str], list[str]]:
        """Return the changes that have taken effect, and those that have not."""
        if not self._merges:
            return [], []
        kept = [f"{place} sends its saved value, and not the new one" for place in self.results.overridden]
        if self.report.applied and any(
            isinstance(group.get("lr"), Tensor) for group in optimizer.param_groups
        ):
            kept.append("the learning rate is a tensor, so it continues with its saved value")
        edited = [_describe(edit) for edit in self._edits.values() if not edit.is_cosmetic]
        return [*edited, *self.report.applied], [*kept, *self.report.kept]

    # ---- states ---------------------------------------------------------------------------------

    def _translated_record(self) -> CommitRecord:
        def translated(state: CommitState) -> CommitState:
            return self._states.get(state.step) or dataclasses.replace(state, site=_SAVED + state.site)

        route = self._saved.route
        waypoints = tuple(
            dataclasses.replace(
                waypoint,
                start=translated(waypoint.start),
                leads_to=self._sites.get(waypoint.leads_to, _SAVED + waypoint.leads_to),
            )
            for waypoint in route.waypoints
        )
        return CommitRecord(translated(self._saved.state), dataclasses.replace(route, waypoints=waypoints))

    def _translate(
        self,
        state: CommitState,
        first: Image | None,
        own: CommitState,
        new: Image,
        point: CommitPoint,
        causes: SetupCauses,
    ) -> list[SettingChange]:
        """Store the translation of `state`, and return the changes that were taken from the new run."""
        image, tensors = relocate(decode(state.heap), self._edits, new), state.tensors
        report = ChangeReport()
        changes: list[SettingChange] = []
        if self._merges:
            if first is None:
                raise RestoreError(
                    "it does not record how this training phase began, so nothing can be merged"
                )
            late = self._late_modules(image, first)
            storages = StorageVersions(state.tensors, self._new_row)
            # The new setup's directory and variables stay in force, like its other settings.
            saved = without_roots(image, [*late, SETUP_ENVIRONMENT])
            merge = self._merge(
                HeapVersions(saved, first, in_version_of(new, first), storages), point, causes
            )
            image, tensors = merge.image(), storages.merged_pages()
            report, changes = merge.report, list(merge.changes.values())
            self._check_modules(image, late, report)
            if state is self._saved.state:
                self.report, self._old_groups = report, merge.old_groups
        outdated = [key for key, node in image.table.items() if node.name.endswith(OUTDATED)]
        for key, path in paths(image.header.root, image.table.__getitem__, outdated).items():
            node = image.table[key]
            report.refuse(
                f"{path} is in use with the old code of the {node.kind} {node.name.removesuffix(OUTDATED)}"
            )
        if refused := list(dict.fromkeys(report.refused)):
            advice = _OWN_FILE_ADVICE if causes.own_files else ""
            raise RestoreError(
                f"these changes cannot be merged: {_list_refusals(refused)}. Undo them to resume{advice}"
            )
        self._states[state.step] = dataclasses.replace(
            state, site=own.site, heap=encode(image), tensors=tensors
        )
        return changes

    def _merge(self, versions: HeapVersions, point: CommitPoint, causes: SetupCauses) -> HeapMerge:
        """Find the changes, review them, and make those that stand. The result has the whole report."""
        precedents = None
        if self._earlier is not None:
            precedents = {
                (change.was, change.now)
                for change in self._earlier
                if change.kind is not ChangeKind.RATE and {type(change.was), type(change.now)} <= {int, float}
            }
        merge = HeapMerge(versions, precedents)
        merge.run()
        usage = ScriptUsage(Stack.script_frames(point.stack()), self._edits)
        review = ChangeReview(versions, merge.changes.values(), usage, causes, self._earlier or ())
        review.run()
        if review.skipped:
            merge = HeapMerge(versions, precedents, review.skipped)
            merge.run()
        report = merge.report
        report.refused += review.refused + _tensor_rate_refusals(point.optimizer, merge)
        if not report.refused:
            edited = {
                code.co_name
                for edit in self._edits.values()
                for code in edit.old.codes
                if edit.is_edited(code)
            }
            replay_schedules(merge, versions, causes, edited)
        if causes.own_files and not causes.requests:
            report.kept.clear()  # all of that is progress
        report.kept += review.warnings
        report.applied += [
            change.text
            for change in merge.changes.values()
            if change.kind is not ChangeKind.CODE and change.place not in review.delayed
        ]
        return merge

    def _late_modules(self, saved: Image, first: Image) -> list[str]:
        """Return the edited modules that were imported during training. Their initial variables are unknown."""
        late = set(variable_names(saved.table[saved.header.root]))
        late -= set(variable_names(first.table[first.header.root]))
        return [name for name, edit in self._edits.items() if name in late and not edit.is_cosmetic]

    def _check_modules(self, image: Image, late: list[str], report: ChangeReport) -> None:
        report.applied += [f"the variables of {name} have their initial values again" for name in late]
        for node in image.table.values():
            if node.kind == "class" and ImportLocation.of(node).module in late:
                report.refuse(
                    f"{node.name} is in use, and its edited module was first imported during training"
                )
        if any(node.name == _WORKER_POOL for node in image.table.values()):
            report.kept += [
                f"a DataLoader worker that is within {code.co_qualname}() finishes it with the old code"
                for edit in self._edits.values()
                for code in _edited_functions(edit)
                if code.co_flags & inspect.CO_GENERATOR
            ]

    # ---- places in the code ---------------------------------------------------------------------

    def _old_site(self, point: CommitPoint, own: CommitState) -> str:
        places = []
        for frame in Stack.script_frames(point.stack()):
            code = frame.f_code
            if (place := self._old_place(frame.f_globals.get("__name__"), code, frame.f_lasti)) is None:
                raise RestoreError(
                    f"the call at {code.co_filename}:{frame.f_lineno} leads to optimizer.step(), and matches no "
                    "single call in the old code"
                )
            places.append((code.co_qualname, *place[:2]))
        return f"{site_of(places)}/{own.site.partition('/')[2]}"

    def _old_line(self, frame: FrameType) -> int | None:
        if (module := frame.f_globals.get("__name__")) not in self._edits:
            return frame.f_lineno
        place = self._old_place(module, frame.f_code, frame.f_lasti)
        return None if place is None else place[2]

    def _find_old_place(self, module: str, code: CodeType, offset: int) -> tuple[int, int, int] | None:
        """Return the first line of the old code, and the offset and the line of the old instruction."""
        edit = self._edits.get(module)
        is_edited = edit is not None and code in edit.old_codes
        old = edit.old_codes[code] if edit and is_edited else code
        op = edit.old_instruction(code, offset) if edit and is_edited else instruction_at(code, offset)
        if old is None or op is None:
            return None
        return old.co_firstlineno, op.offset, (op.positions and op.positions.lineno) or 0


def _list_refusals(refused: list[str]) -> str:
    """List as many refusals as leave room for the advice."""
    count = _MAX_LISTED
    while count > 1 and len(list_reasons(refused, count)) > _MAX_LISTED_CHARS:
        count -= 1
    return list_reasons(refused, count)


def _tensor_rate_refusals(optimizer: Optimizer, merge: HeapMerge) -> list[str]:
    """Name the settings that have become a learning rate in a tensor, which is restored with the optimizer's state."""
    groups = (group for group in optimizer.param_groups if isinstance(group.get("lr"), Tensor))
    rates = [float(group.get("initial_lr", group["lr"])) for group in groups]
    return [
        f"{change.text}, but a learning rate that is a tensor keeps its saved value"
        for change in merge.changes.values()
        if type(change.now) is float and any(math.isclose(change.now, rate, rel_tol=1e-6) for rate in rates)
    ]


def _new_lines(edit: SourceEdit) -> str:
    added = set(edit.new.text.splitlines()) - set(edit.old.text.splitlines())
    return b"\n".join(added).decode(errors="replace")


def _edited_functions(edit: SourceEdit) -> list[CodeType]:
    functions = (code for code in edit.old.codes if code.co_flags & inspect.CO_OPTIMIZED)
    return [code for code in functions if not code.co_name.startswith("<") and edit.is_edited(code)]


def _describe(edit: SourceEdit) -> str:
    names = ", ".join(f"{code.co_qualname}()" for code in _edited_functions(edit))
    return f"{os.path.basename(edit.path)} has been edited{f', in {names}' if names else ''}"
