"""Decide, before the script's first line, whether this rank can resume from a checkpoint. Must not import torch.

If it can, the script runs in the sandbox and sees the files as it did in its first start.
"""

from __future__ import annotations

import os
import time
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

from keepstep import clock
from keepstep.checkpoint.manifest import TRANSPARENT, CheckpointError, DamagedError
from keepstep.checkpoint.reader import PartReader
from keepstep.checkpoint.signing import UntrustedError, signing_key
from keepstep.core.checkpoints.types import CheckpointSpec
from keepstep.core.events import CheckpointRejected
from keepstep.core.types import Generation, OwnSavesSince
from keepstep.errors import UsageError
from keepstep.exit_codes import EXIT_STRANDED
from keepstep.transparent import sandbox
from keepstep.transparent.checkpointing import header as headers
from keepstep.transparent.checkpointing import identity
from keepstep.transparent.checkpointing.changed_inputs import InputComparison
from keepstep.transparent.checkpointing.header import CheckpointHeader
from keepstep.transparent.checkpointing.own_checkpoints import UPDATES, OwnCheckpointCheck
from keepstep.transparent.process import clocks, launch
from keepstep.transparent.sandbox.history import History, agent_start_ns
from keepstep.transparent.sandbox.inputs.record import InputFile, InputKind, InputRecord, stamp_of
from keepstep.transparent.sandbox.inputs.service import process_inputs
from keepstep.worker.process.inputs.job_times import UNRECORDED_NS, JobTimes
from keepstep.worker.process.output import print_own
from keepstep.worker.session.startup import spare_start

_MAX_REASON_CHARS = 1500


@dataclass(frozen=True, slots=True)
class StoredRank:
    """This rank's part of a checkpoint. All but its tensors have been authenticated.

    Attributes:
        history: The sandbox's file history, continued into this job.
        with_changes: Whether the job has --resume-with-changes. Even a rollback then tolerates changed inputs.
    """

    reader: PartReader
    key: bytes
    header: CheckpointHeader
    record: bytes
    values: bytes
    history: bytes
    inputs: InputComparison
    with_changes: bool


_opened: tuple[CheckpointSpec, str] | None = None
_stored: StoredRank | None = None
own_check: OwnCheckpointCheck | None = None  # set if the script's own checkpoint may replace the snapshot


def begin(spec: CheckpointSpec, generation: Generation, rank: int) -> None:
    """Open the rank's part of the generation's checkpoint and enter the sandbox, or reject the checkpoint."""
    global _opened, _stored, own_check
    name = generation.checkpoint
    _opened = (spec, name)
    directory, world_size = Path(spec.directory), int(os.environ["WORLD_SIZE"])
    try:
        reader = PartReader(directory / name, rank, world_size=world_size, mode=TRANSPARENT)
        blobs = {one: reader.blob(one) for one in (headers.HEADER, headers.RECORD, headers.VALUES)}
    except CheckpointError as error:
        _reject(str(error), damaged=isinstance(error, DamagedError))
    try:
        key = signing_key(directory)
        header = headers.authenticate(blobs[headers.HEADER], key)
        if (header.rank, header.step, header.lineage) != (rank, reader.step, reader.lineage):
            raise UntrustedError(f"rank {rank} has the snapshot of another rank or step")
        record, values = (header.verify(one, blobs[one]) for one in (headers.RECORD, headers.VALUES))
        shared = _shared_inputs(reader, key, header)
    except CheckpointError as error:
        _reject(str(error), damaged=isinstance(error, DamagedError))
    except (UntrustedError, OSError) as error:
        _reject(f"{error}. {reader.how_to_load}")
    history = sandbox.resumed_history(header.history.encode(), _pauses(directory, header.saved_ns))
    inputs = InputComparison(
        header.identity,
        launch.original(),
        history,
        checkpoints=directory,
        applies=spec.applies_changes_to(name),
        is_rollback=spec.is_from_this_launch(name),
    )
    _stored = StoredRank(reader, key, header, record, values, inputs.history, inputs, spec.apply_changes)
    if changes := identity.IdentityObserver(launch.original()).changes(
        header.identity, with_changes=spec.apply_changes
    ):
        abandon(identity.explain(changes))
    if generation.own_saves_since is not None:
        own_check = _own_check(spec, header, generation.own_saves_since)
    # This precedes the setup, because a resume with changes keeps the times that the setup reads.
    if reading := header.contents.get(headers.CLOCKS):
        clocks.continue_from(clocks.ClockReading(*reading), counts_pause=spec.is_from_this_launch(name))
    launch.begin_warm_up()
    try:
        sandbox.enter()
    except (UsageError, OSError) as error:
        abandon(f"the script cannot be started in a sandbox: {str(error).rstrip('.')}")
    process_inputs().prepare_resume(shared, applies_changes=spec.applies_changes_to(name))
    sandbox.load_history(inputs.history)
    sandbox.wake(rank)
    sandbox.observe(own_check)


def _shared_inputs(reader: PartReader, key: bytes, header: CheckpointHeader) -> InputRecord:
    """Return the record of rank 0, which has the contents of small files. It is only read if one of them is gone or new."""
    own = InputRecord.decode(History.decode(header.history.encode()).inputs)
    if header.rank == 0 or all(_needs_no_contents(name, file) for name, file in own.files.items()):
        return InputRecord()
    first = PartReader(reader.path, 0, world_size=reader.manifest.world_size, mode=TRANSPARENT)
    history = headers.authenticate(first.blob(headers.HEADER), key).history
    return InputRecord.decode(History.decode(history.encode()).inputs)


def _needs_no_contents(name: str, file: InputFile) -> bool:
    if file.is_generated:
        return True
    if (stamp := stamp_of(name)) is None:
        return False
    return file.kind is not InputKind.DATA or file.stamp.is_large or stamp.has_size_and_time_of(file.stamp)


def _own_check(spec: CheckpointSpec, header: CheckpointHeader, since: OwnSavesSince) -> OwnCheckpointCheck:
    history = History.decode(header.history.encode())
    *earlier, current = _runs(Path(spec.directory))
    since_ns = header.saved_ns
    if since == "start":
        since_ns = history.first_commit_ns or since_ns
    elif since == "resume":
        since_ns, _ = current
    elif since == "stop" and earlier:
        since_ns = max(last_ns for _, last_ns in earlier)
    # The end of a run that was stopped, or that the script has left, is known exactly.
    slack_ns = UNRECORDED_NS if since == "snapshot" else 0
    runs = [(first_ns, last_ns + slack_ns) for first_ns, last_ns in earlier]
    return OwnCheckpointCheck(
        spec,
        history,
        since_ns=since_ns,
        runs=[*runs, current],
        saved_updates=header.contents.get(UPDATES),
        has_left=since == "start",
        may_restore=since != "resume",
    )


def _runs(directory: Path) -> list[tuple[int, int]]:
    """Return from when until when the recorded jobs ran, followed by this one."""
    return [*JobTimes.read(directory).runs.values(), (agent_start_ns(), time.time_ns())]


def _pauses(directory: Path, saved_ns: int) -> list[tuple[int, int]]:
    """Return when no job was running, since the save. Files from those times are inputs, and are not hidden."""
    pauses, idle_ns = [], saved_ns + UNRECORDED_NS
    for first_ns, last_ns in sorted(_runs(directory)):
        if first_ns > idle_ns:
            pauses.append((idle_ns, first_ns))
        idle_ns = max(idle_ns, last_ns + UNRECORDED_NS)
    return pauses


def take() -> StoredRank | None:
    """Return what `begin` has opened, once."""
    global _stored
    stored, _stored = _stored, None
    return stored


def abandon(reason: str) -> None:
    """End the job if this worker was about to resume. It must not train from step 0 in the sandbox instead."""
    if _stored is not None and launch.applies():
        _reject(with_advice(reason, _stored.reader))


def with_advice(reason: str, reader: PartReader) -> str:
    """Add how to get the weights out of a checkpoint that cannot be resumed."""
    return f"{reason[:_MAX_REASON_CHARS].rstrip('.')}. {reader.how_to_load}"


def _reject(reason: str, *, damaged: bool = False) -> NoReturn:
    """Report without a session. The controller then ends this worker."""
    assert _opened is not None
    spec, name = _opened
    spare_start.report_once(
        lambda worker: CheckpointRejected(worker=worker, name=name, reason=reason, damaged=damaged)
    )
    clock.sleep(spec.timeout_s)
    print_own(f"keepstep: cannot resume from {name}: {reason}")
    os._exit(EXIT_STRANDED)
