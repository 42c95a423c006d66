"""Looks for changed inputs while the job runs, on ranks and on idle spares, and tells the controller.

Each round checks a few files. Workers begin at different ones, so a large job finds a change on shared storage
sooner than a small one, although each of its ranks checks less.
"""

from __future__ import annotations

import dataclasses
import os
import sys
import threading
import time
import zlib
from collections.abc import Callable

from keepstep.core.events import InputsCompared
from keepstep.core.worker.input_policy import FileChange
from keepstep.transparent import notices
from keepstep.transparent.sandbox import paths
from keepstep.transparent.sandbox.history import History
from keepstep.transparent.sandbox.inputs.differences import InputDifferences
from keepstep.transparent.sandbox.inputs.known import NOT_SHARED
from keepstep.transparent.sandbox.inputs.record import (
    MAX_STORED_FILE_BYTES,
    InputFile,
    InputKind,
    InputRecord,
    stamp_of,
)
from keepstep.transparent.sandbox.inputs.service import ProcessInputs
from keepstep.wire.messages import HeldInput, InputsHeld, ReplayLogStored

MIN_INTERVAL_S = 4.0
ROUNDS_PER_S = 32  # of the whole job, at most
FILES_PER_ROUND = 1024  # of the whole job, for each of the three groups of files
MIN_FILES = 4  # of one worker, for each group
MAX_FILES = 128
MAX_REPORTED = 4
_FETCH_ATTEMPTS = 5


class InputRounds:
    """One worker's rounds. `send` gets the result whenever it changes."""

    def __init__(
        self, inputs: ProcessInputs, worker: int, world_size: int, send: Callable[[InputsCompared], object]
    ) -> None:
        self.interval_s = max(MIN_INTERVAL_S, world_size / ROUNDS_PER_S)
        self._inputs = inputs
        self._worker = worker
        self._send = send
        self._quota = min(max(FILES_PER_ROUND // world_size, MIN_FILES), MAX_FILES)
        self._position = worker * self._quota
        self._record: InputRecord | None = None
        self._groups: list[list[str]] = []
        self.suspects: dict[str, str] = {}  # by the text of their difference
        self._sent: InputsCompared | None = None
        #: The start checkpoint's files that have changed or are gone.
        self.superseded: set[str] = set()

    def run(self) -> None:
        """Check the next files, and again those that differed."""
        check = self._inputs.known.check
        held = self._inputs.reads.held.current
        names = [*self.suspects.values()]
        for group in self._grouped(held):
            count = min(self._quota, len(group))
            names += [group[(self._position + offset) % len(group)] for offset in range(count)]
        self._position += self._quota
        found: dict[str, str] = {}
        for name in dict.fromkeys(names):
            try:
                reason = self._why_different(name, held)
            except Exception as error:  # the result must still be sent, and says that it is incomplete
                self._inputs.known.note_error(error)
                continue
            if reason is not None and len(found) < MAX_REPORTED:
                found.setdefault(reason, name)
        # A save or a rotation may be under way, so only a difference that lasts for two rounds counts.
        lasting = [reason for reason in found if reason in self.suspects]
        self.suspects = found
        reasons = filter(None, [*lasting, check.why_other_python(), *self._inputs.known.problems.copy()])
        result = InputsCompared(
            worker=self._worker,
            differences=tuple(reasons)[:MAX_REPORTED],
            has_newer_checkpoint=bool(self.superseded),
        )
        if result != self._sent:
            self._sent = result
            self._send(result)

    def _grouped(self, held: dict[str, InputFile]) -> list[list[str]]:
        """Return the user's files, the files that an upgrade of a library replaces for certain, and the others."""
        check = self._inputs.known.check
        if self._record is not check.record:
            record = self._record = check.record
            own, packages, others = self._groups = [[], [], []]
            for name, file in sorted(record.files.items()):
                if file.kind is InputKind.LIBRARY:
                    within = name.rpartition("-packages/")[2].removesuffix("/__init__.py")
                    (others if "/" in within else packages).append(name)
                elif (
                    file.kind is InputKind.DATA
                    and os.path.isabs(name)
                    and not (file.is_held or file.stamp.is_large)
                ):
                    # These are mostly of the system and of caches, which must not delay the check of data.
                    others.append(name)
                elif not check.is_stored(file) or file.kind is InputKind.CHECKPOINT:
                    own.append(name)
                elif file.kind is InputKind.DATA or record.spawns:
                    others.append(name)
        own, *libraries = self._groups
        return [[*own, *held], *libraries]

    def _why_different(self, name: str, held: dict[str, InputFile]) -> str | None:
        check = self._inputs.known.check
        findings = []
        if (file := check.record.files.get(name)) is not None:
            findings.append(check.for_this_process(name, file))
            if file.kind is InputKind.CHECKPOINT and findings[0].facts.change is not FileChange.NONE:
                self.superseded.add(name)
        if name in held and held[name] != file:
            findings.append(check.for_next_read(name, held[name]))
        for finding in findings:
            if finding.is_reported:
                return finding.describe()
            if finding.is_kept and not finding.facts.is_written_by_job:
                notices.add(
                    f"the file {name} {finding.facts.change.value} while the script has it open or mapped. Only a "
                    "replacement on the same node can get the old version"
                )
            if (
                finding.decision.is_unverified
                and finding.file.is_held
                and finding.facts.change is FileChange.CHANGED
            ):
                notices.add(
                    f"the file {name} has changed while the script has it open or mapped. A replacement gets the new "
                    "one, so recoveries are unverified. Close the file once it is read"
                )
        return None


class RankInputs:
    """Keeps a live rank's record up to date, gives it to the agent, and runs the rounds on a thread.

    The thread keeps a slow file server from delaying a step.
    """

    def __init__(
        self,
        inputs: ProcessInputs,
        *,
        worker: int,
        rank: int,
        world_size: int,
        send: Callable[[object], object],
    ) -> None:
        self._inputs = inputs
        self._worker = worker
        self._rank = rank
        self._send = send
        self._rounds = InputRounds(inputs, worker, world_size, send)
        self._history: History | None = None
        self._encoded_version = -1
        self._started_ns = time.time_ns()
        # Start checkpoints that the script saves, or that a notice has named.
        self._explained: set[str] = set()
        self._checkpoint_paths: dict[str, str] = {}  # the canonical path of each start checkpoint
        self._stopped = threading.Event()
        self._has_committed = threading.Event()
        self._thread: threading.Thread | None = None
        self._keeping = threading.Lock()  # so that an older list of files cannot overtake a newer one
        self._kept: tuple[HeldInput, ...] | None = None
        self._kept_page: dict[str, InputFile] | None = None  # for which `committed` has renewed them
        self._held_in_setup: dict[str, InputFile] = {}

    @property
    def differences(self) -> InputDifferences:
        """The inputs that this worker's warm-up has not got as the lost rank did."""
        return self._inputs.differences

    def completed(self, history: bytes) -> bytes:
        """Return `history` with the current record. It is the same object while nothing changes. Training thread."""
        inputs = self._inputs
        if inputs.reads.recording is None or not history:
            return history
        if self._history is None:
            self._history = History.decode(history)
            inputs.known.use_times_of(self._history)
            recorded = inputs.known.own.files.copy()
            self._held_in_setup = {name: file for name, file in recorded.items() if file.is_held}
            # Rank 0 records before its first commit barrier, so that the others find its record after theirs.
            if self._rank == 0:
                inputs.known.shared = inputs.known.own
                inputs.reads.record_libraries()
                self._publish()
        if self._encoded_version == inputs.reads.recording.version:
            return history
        self._encoded_version = inputs.reads.recording.version
        self._checkpoint_paths = {
            name: paths.canonical(inputs.known.check.path_of(name))
            for name, file in inputs.known.own.files.copy().items()
            if file.kind is InputKind.CHECKPOINT
        }
        return dataclasses.replace(History.decode(history), inputs=inputs.known.own.encode()).encode()

    def note_write(self, path: str) -> None:
        """Call with the canonical path of each file that the script writes, replaces or removes."""
        folder = os.path.dirname(path)
        suffix = os.path.splitext(path)[1]
        for name in self._checkpoint_paths.keys() - self._explained:
            checkpoint = self._checkpoint_paths[name]
            # Other ranks may write the files beside this rank's. A save may also replace a directory or a link.
            is_of_same_kind = suffix in ("", ".tmp", os.path.splitext(checkpoint)[1])
            if paths.within(checkpoint, path) or (is_of_same_kind and paths.within(checkpoint, folder)):
                self._explained.add(name)

    def committed(self) -> None:
        """Call after each commit barrier. The first call starts the thread."""
        if (page := self._inputs.reads.held.current) is not self._kept_page:
            self._kept_page = page
            self._keep_held_files(repeats=False)
        self._has_committed.set()
        if self._thread is None and self._history is not None:
            self._thread = threading.Thread(target=self._watch, name="keepstep-inputs", daemon=True)
            self._thread.start()

    def stop(self) -> None:
        """End the rounds, because no replacement will follow."""
        self._stopped.set()
        self._has_committed.set()
        if self._kept:  # a worker that is still warming up may not speak for its rank
            self._keep_held_files(repeats=False)

    def _keep_held_files(self, *, repeats: bool) -> None:
        """Tell the agent which files to keep open. With `repeats`, it also mends a cleanup or its own restart."""
        with self._keeping:
            files = () if self._stopped.is_set() else self._inputs.reads.held.to_keep(self._held_in_setup)
            if files is not None and (files != self._kept or (files and repeats)):
                self._kept = files
                self._send(InputsHeld(worker=self._worker, rank=self._rank, files=files))

    def _publish(self) -> None:
        """Give the agent the first version of the record. The other ranks rely on exactly that one of rank 0."""
        if self._inputs.known.is_published or self._history is None:
            return
        inputs = self._inputs.known.own.encode()
        history = dataclasses.replace(self._history, inputs=inputs, answers=self._inputs.first_answers())
        data = self._inputs.known.histories.signed(self._rank, history.encode())
        self._send(ReplayLogStored(worker=self._worker, rank=self._rank, data=data))
        self._inputs.known.is_published = True

    def _watch(self) -> None:
        interval_s = self._rounds.interval_s
        # The ranks of a large job take turns. The global generator is the script's, and must not be used for that.
        pause_s = (interval_s - MIN_INTERVAL_S) * zlib.crc32(b"%d" % self._rank) / 2**32
        attempts = 0
        seen: object = None
        while self._await_turn(pause_s):
            pause_s = interval_s
            attempts += 1
            try:
                seen = self._update_record(seen, may_be_late=attempts < _FETCH_ATTEMPTS)
                self._inputs.reads.held.scan(with_children=True)
                self._keep_held_files(repeats=True)
                self._name_replaced_checkpoints()
            except Exception as error:  # protection may fail; training must not
                self._inputs.known.note_error(error)
            self._rounds.run()

    def _await_turn(self, pause_s: float) -> bool:
        """Wait for the first commit after a pause. Returns False once the rounds have ended.

        The agent takes any I/O of this process for progress, so a round during a hang would hide that hang.
        """
        if pause_s:
            self._stopped.wait(pause_s)
            self._has_committed.clear()
        if not self._stopped.is_set():
            self._has_committed.wait()
        return not self._stopped.is_set()

    def _update_record(self, seen: object, *, may_be_late: bool) -> object:
        """Add what has been imported since the call that returned `seen`."""
        inputs = self._inputs
        inputs.known.fetch_shared()
        if inputs.known.shared is not None:
            inputs.known.problems.pop(NOT_SHARED, None)
        elif not may_be_late:
            inputs.known.problems[NOT_SHARED] = None
        assert inputs.reads.recording is not None
        now = (len(sys.modules), inputs.reads.recording.version, inputs.known.shared is None)
        if now != seen:
            inputs.reads.record_libraries()
            inputs.known.refresh_check()
        if inputs.known.shared is not None:
            self._publish()
        return now

    def _name_replaced_checkpoints(self) -> None:
        """Tell the user if a start checkpoint was overwritten, and it does not seem to be one of the job's saves."""
        shared = self._inputs.known.shared
        for name in self._rounds.superseded - self._explained:
            # Usually rank 0 saves a file that all ranks read, and the others cannot tell.
            if self._rank == 0 or (shared is not None and name not in shared.files):
                self._explained.add(name)
                stamp = stamp_of(self._inputs.known.check.path_of(name))
                if stamp is not None and stamp.modified_ns > self._started_ns:
                    notices.add(
                        f"the file {name} has changed. A replacement loads the new one, and fails if that builds "
                        "another model, or other frozen weights that no other rank holds"
                    )


class SpareInputs:
    """Runs the rounds of an idle spare, which compare the ranks' inputs with the files of the spare's node."""

    def __init__(
        self, inputs: ProcessInputs, *, worker: int, world_size: int, send: Callable[[InputsCompared], object]
    ) -> None:
        self._inputs = inputs
        self._rounds = InputRounds(inputs, worker, world_size, send)
        self._unseen_ranks = list(range(world_size - 1, 0, -1))
        self._due_s = 0.0

    @property
    def has_differences(self) -> bool:
        return bool(self._rounds.suspects)

    def is_due(self) -> bool:
        """Return True once in each interval."""
        if time.monotonic() < self._due_s:
            return False
        self._due_s = time.monotonic() + self._rounds.interval_s
        return True

    def run(self) -> None:
        """Run a round, with the large files of one more rank."""
        check = self._inputs.known.check
        if self._unseen_ranks and (history := self._inputs.known.histories.fetch(self._unseen_ranks[-1])):
            self._unseen_ranks.pop()
            large = {
                name: file
                for name, file in InputRecord.decode(history.inputs).files.items()
                if file.stamp.size_bytes > MAX_STORED_FILE_BYTES and file.kind is InputKind.DATA
            }
            check.use(dataclasses.replace(check.record, files=large | check.record.files))
        self._rounds.run()
