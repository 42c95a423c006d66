"""Sums up how the inputs of a warm-up differ from its rank's: for a replacement, a resume or an idle spare."""

from __future__ import annotations

import json
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from keepstep.core.worker.input_policy import FileChange
from keepstep.transparent.sandbox import paths
from keepstep.transparent.sandbox.inputs.comparison import InputCheck, InputFinding
from keepstep.transparent.sandbox.inputs.known import KnownInputs
from keepstep.transparent.sandbox.inputs.locations import FileOwner, owner_of
from keepstep.transparent.sandbox.inputs.record import (
    KEYED,
    InputFile,
    InputKind,
    InputRecord,
    decode_files,
    stamp_of,
)
from keepstep.transparent.sandbox.inputs.sharing import SharedHistories
from keepstep.worker.process.errors.storage_errors import lacks_directory
from keepstep.worker.process.inputs.setup_inputs import holds_settings


class InputDifferences(NamedTuple):
    """Descriptions of the inputs that a warm-up has not got as its rank did.

    Attributes:
        reported: These make a recovery inexact.
        lost: Those of `reported` that the rank was still reading at its snapshot. They make a recovery wrong.
        listed: All the others, which the incident lists.
        unverified: Those of `listed` for which only a guess speaks.
        kept: The names of the held files that it gets from the agent, because their paths lead elsewhere now.
    """

    reported: Sequence[str] = ()
    listed: Sequence[str] = ()
    unverified: Sequence[str] = ()
    kept: Sequence[str] = ()
    lost: Sequence[str] = ()


class ResumedInputs(NamedTuple):
    """How the inputs of a resume differ from the saved ones.

    Attributes:
        removed_settings: The names of the configuration files that it took from its checkpoint.
        data_changes: The large or held files that have changed.
        other_changes: The other files that it has not got as they were saved.
    """

    removed_settings: list[str]
    data_changes: list[InputFinding]
    other_changes: list[InputFinding]


def after_warm_up(known: KnownInputs, held_page: bytes = b"{}") -> InputDifferences:
    """Check all inputs. `held_page` is that of the snapshot that is about to be restored."""
    held = decode_files(json.loads(held_page))
    of_held = list(_held_findings(known.check, held))
    findings = [*(_unless_opened_again(finding, held) for finding in _setup_findings(known)), *of_held]
    reported = _descriptions(finding for finding in findings if finding.is_reported)
    unverified = _descriptions(finding for finding in findings if finding.decision.is_unverified)
    listed = _descriptions(finding for finding in findings if finding.is_listed)
    return InputDifferences(
        reported=list(filter(None, [known.check.why_other_python(), *reported])),
        listed=list(dict.fromkeys([*unverified, *listed])),  # an incident keeps only the first
        unverified=unverified,
        kept=sorted({finding.name for finding in findings if finding.is_kept}),
        lost=_descriptions(finding for finding in of_held if finding.is_reported),
    )


def _unless_opened_again(finding: InputFinding, held: Mapping[str, InputFile]) -> InputFinding:
    """A restore keeps what the setup has opened, so the setup's version is of no use if the rank had another."""
    if finding.is_kept and held.get(finding.name, finding.file).stamp.inode != finding.file.stamp.inode:
        return finding._replace(facts=finding.facts._replace(can_supply=False))
    return finding


def _descriptions(findings: Iterable[InputFinding]) -> list[str]:
    return list(dict.fromkeys(finding.describe() for finding in findings))


def _setup_findings(known: KnownInputs) -> Iterator[InputFinding]:
    check = known.check
    for name, file in check.record.files.items():
        path = check.path_of(name)
        read = check.versions.loaded.get(path)
        is_module = file.kind is InputKind.MODULE
        # The recovery waits for this loop, so it skips the files whose present state cannot matter.
        is_suppliable = check.is_stored(file) and not (is_module and check.record.spawns)
        if read == file.stamp and (is_suppliable or file.kind is InputKind.LIBRARY):
            continue
        if read is None and is_module and is_suppliable and not file.is_generated:
            continue
        finding = check.for_this_process(name, file)
        if finding.facts.change is not FileChange.MISSING or is_module:
            yield finding
        elif name in known.stand_ins:  # the job may have rotated that checkpoint away too
            yield known.stand_ins[name]
        elif read is None:  # otherwise it went away after the warm-up had read it, as in an outage
            yield finding


def _held_findings(check: InputCheck, held: Mapping[str, InputFile]) -> Iterator[InputFinding]:
    for name, file in held.items():
        finding = check.for_next_read(name, file)
        # The rank may have closed and removed a file since. If the restore needs it, that fails.
        is_missing = finding.facts.change is FileChange.MISSING
        if not is_missing or file.kind is InputKind.CHECKPOINT or finding.is_kept:
            yield finding


def after_resume(known: KnownInputs, held_page: bytes) -> ResumedInputs:
    """Compare the files with the record of a checkpoint."""
    check = known.check
    resumed = ResumedInputs(removed_settings=[], data_changes=[], other_changes=[])
    for name, file in (decode_files(json.loads(held_page)) | known.own.files).items():
        if file.kind is InputKind.LIBRARY or (file.kind is InputKind.MODULE and file.samples != KEYED):
            continue  # the script's identity covers code
        finding = check.for_next_read(name, file)
        facts = finding.facts
        is_bulk = facts.is_held or facts.is_large
        if facts.change is FileChange.MISSING and name in known.stand_ins and not finding.is_listed:
            if holds_settings(name) and check.rotations.successor_of(check.path_of(name)) is None:
                resumed.removed_settings.append(name)
        elif (
            facts.change is FileChange.CHANGED
            and is_bulk
            and (finding.is_reported or finding.decision.is_unverified)
        ):
            resumed.data_changes.append(finding)
        elif facts.change is FileChange.NONE and (rewritten := _rewritten_in_place(check, name, file)):
            resumed.other_changes.append(rewritten)
        # Each launch makes its own temporary files, and may run on other nodes.
        elif facts.change is not FileChange.NONE and not (facts.is_written_by_job or facts.is_system_file):
            resumed.other_changes.append(finding)
    return resumed


def _rewritten_in_place(check: InputCheck, name: str, file: InputFile) -> InputFinding | None:
    """A write to a held file is no difference to a replacement, as it reaches the rank too. A stopped job misses it."""
    if (
        not file.is_held
        or (stamp := stamp_of(check.path_of(name))) is None
        or stamp.has_size_and_time_of(file.stamp)
    ):
        return None
    finding = check.for_next_read(name, file._replace(stamp=file.stamp._replace(inode=-1)))
    return finding if finding.facts.change is FileChange.CHANGED else None


def why_outdated(known: KnownInputs, *, was_supplied: bool) -> str | None:
    """Return what this spare has read in another version than a new spare would.

    Args:
        was_supplied: Whether it had a record from its first line on. Then only a change that was undone counts.
    """
    known.find_loaded_code()
    check = known.check
    for name, file in check.record.files.items():
        if check.versions.loaded.get(check.path_of(name), file.stamp) == file.stamp:
            continue
        is_mendable = (
            check.change_of(name, file) is FileChange.NONE
            or (check.is_stored(file) and not was_supplied)
            or check.for_next_read(name, file).is_kept
        )
        if check.for_this_process(name, file).is_reported and is_mendable:
            return f"it has read another version of {name} than the ranks"
    return None


def lost_directory(known: KnownInputs) -> str | None:
    """Return a data directory that has gone since the rank read from it, as in a storage outage."""
    check = known.check
    one_per_directory = {
        os.path.dirname(name): check.path_of(name)
        for name, file in known.own.files.copy().items()
        if file.kind in (InputKind.DATA, InputKind.CHECKPOINT)  # data may have the format of a checkpoint
        and not (file.is_generated or file.samples == KEYED or holds_settings(name))
    }
    for path in one_per_directory.values():
        if paths.status(path) or not lacks_directory(path) or check.rotations.successor_of(path):
            continue
        if owner_of(path, check.directory) is FileOwner.USER:
            return os.path.dirname(path)
    return None


def edited_module(before_ns: int) -> str | None:
    """Return the file of one of the user's modules that was edited after rank 0 imported it, and before a time."""
    if (history := SharedHistories().fetch(0)) is None:
        return None
    check = InputCheck(os.getcwd())
    record = InputRecord.decode(history.inputs)
    for name, file in record.files.items():
        is_supplied = file.kind is InputKind.MODULE and file.digest in record.contents
        if is_supplied and check.change_of(name, file) is FileChange.CHANGED:
            stamp = stamp_of(check.path_of(name))
            if stamp is not None and stamp.modified_ns < before_ns:
                return name
    return None
