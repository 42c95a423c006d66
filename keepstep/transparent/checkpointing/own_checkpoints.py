"""Find out, in a resuming rank's warm-up, whether the script would continue from a checkpoint of its own.

Looking for a file is no proof that a script resumes from it. So when the sandbox is about to hide a recent checkpoint,
it shows all files instead, and the rest of the setup tells. Such a warm-up no longer matches the snapshot: the rank
reports and waits to be ended. `core.job.checkpointing.own_checkpoints` decides. Must not import torch.
"""

from __future__ import annotations

import collections
import contextlib
import os
import stat
import threading
from collections.abc import Sequence
from typing import TYPE_CHECKING, NoReturn

from keepstep import clock
from keepstep.core.checkpoints.types import CheckpointSpec
from keepstep.core.events import OwnCheckpointChecked, OwnCheckpointOutcome
from keepstep.exit_codes import EXIT_STRANDED
from keepstep.patching.patches import Patches
from keepstep.transparent.checkpointing.recognition import (
    MAX_SEARCHED_ENTRIES,
    SNAPSHOT_NAME,
    LoadEvidence,
    count_updates,
    may_be_checkpoint,
)
from keepstep.transparent.process import launch
from keepstep.transparent.sandbox import paths
from keepstep.transparent.sandbox.history import History, name_key
from keepstep.transparent.sandbox.originals import posix
from keepstep.wire.memory.shared_memory import Phase
from keepstep.worker.process.output import print_own
from keepstep.worker.session.startup import spare_start

if TYPE_CHECKING:
    from torch.optim import Optimizer

    from keepstep.transparent.capture import CommitPoint
    from keepstep.transparent.collectives import Collectives
    from keepstep.transparent.session import TransparentSession

UPDATES = "updates"  # in a header's contents: the result of `count_updates`
_MAX_WAIT_S = 6 * 3600.0  # for the setups of the other ranks


class OwnCheckpointCheck:
    """Observes the sandbox's files from the script's first line until its first update or its end.

    Args:
        since_ns: Only checkpoints that were written after this time count.
        runs: From when until when jobs ran in the checkpoint directory.
        saved_updates: The snapshot's result of `count_updates`.
        has_left: Whether the script has ended the previous run by itself.
        may_restore: False if it has also ended this run, which goes on only if the script has more steps to train.
    """

    def __init__(
        self,
        spec: CheckpointSpec,
        history: History,
        *,
        since_ns: int,
        runs: Sequence[tuple[int, int]],
        saved_updates: int | None,
        has_left: bool,
        may_restore: bool,
    ) -> None:
        self._timeout_s = spec.timeout_s
        self._snapshots = os.path.realpath(spec.directory)
        self._history = history
        self._since_ns = since_ns
        self._runs = runs
        self._saved_updates = saved_updates
        self._has_left = has_left
        self._may_restore = may_restore
        self._directory = os.getcwd()
        self._pid: int | None = os.getpid()  # None once the check is over
        self._session: TransparentSession | None = None
        self._collectives: Collectives | None = None
        self._searched: set[str] = set()
        self._shown: str | None = None  # the path at which hiding has ended
        self._own: str | None = None  # the first recent checkpoint of the job that the script has opened
        self._staged: str | None = None  # the same for those that were put here between jobs
        # This rank runs alone, so a load may fail that would succeed with the other ranks.
        self._evidence = LoadEvidence(counts_failed_loads=True)
        self._patches = Patches()
        self._deadline: threading.Timer | None = None

    def attach(self, session: TransparentSession, collectives: Collectives) -> None:
        """Report through `session` from now on. Call it after the warm-up has been prepared."""
        self._session = session
        self._collectives = collectives
        on_error = session.checkpoints.on_warm_up_error

        def report_first(error: BaseException) -> None:
            self.script_ended(error)
            on_error(error)

        session.checkpoints.on_warm_up_error = report_first
        if self._shown is not None:
            self._forget_results()

    def _forget_results(self) -> None:
        """Rank 0 often broadcasts which checkpoint it has found, and the saved run's result would replace that."""
        if self._collectives is not None and os.environ["RANK"] == "0":
            self._collectives.load_results(b"")

    # ---- the sandbox's `FileObserver` -----------------------------------------------------------

    def shows(self, path: str, *, listed: bool) -> bool:
        """Return whether to show a file that the sandbox would hide."""
        if self._shown is None and self._pid == os.getpid():
            # A file that the script asks for by name, such as `latest`, may point to a checkpoint beside it.
            place = path if listed or paths.is_directory(path) else os.path.dirname(path)
            if self._holds_recent_checkpoint(place):
                self._shown = path
                self._forget_results()
        return self._shown is not None

    def reads(self, path: str, found: os.stat_result) -> None:
        """Note that the script opens a file which has changed since the job first started."""
        if self._pid != os.getpid() or not self._is_recent_checkpoint(path, found):
            return
        was_missed = name_key(path, self._directory) in self._history.missed
        if not was_missed and not any(first <= found.st_mtime_ns <= last for first, last in self._runs):
            self._staged = self._staged or path
            return
        self._evidence.note_read(path)
        if self._own is None:
            self._own = path
            self._evidence.watch_modules(self._patches)
            # This rank runs alone, so its loading may wait for the others in vain.
            outcome = "loaded" if self._may_restore else "ignored"
            self._deadline = threading.Timer(self._timeout_s, self._report, (outcome, path))
            self._deadline.daemon = True
            self._deadline.start()

    def _is_recent_checkpoint(self, path: str, found: os.stat_result) -> bool:
        if found.st_mtime_ns <= self._since_ns or self._is_snapshot(os.path.dirname(path)):
            return False
        return may_be_checkpoint(path, found)

    def _is_snapshot(self, folder: str) -> bool:
        """A script may save in the checkpoint directory too."""
        parent, name = os.path.split(folder)
        return parent == self._snapshots and SNAPSHOT_NAME.fullmatch(name) is not None

    def _holds_recent_checkpoint(self, place: str) -> bool:
        """Search breadth first. A tree that is too large is taken to hold one, which only costs a second setup."""
        pending = collections.deque([place])
        for _ in range(MAX_SEARCHED_ENTRIES):
            if not pending:
                return False
            path = pending.popleft()
            if path in self._searched or (found := paths.status(path)) is None:
                continue
            if self._is_recent_checkpoint(path, found):
                return True
            # Deeper directories that the job has never changed are data sets or source trees.
            is_near = place in (path, os.path.dirname(path))
            if stat.S_ISDIR(found.st_mode) and (is_near or found.st_mtime_ns >= self._history.started_ns):
                self._searched.add(path)
                with contextlib.suppress(OSError):
                    pending.extend(os.path.join(path, name) for name in posix.listdir(path))
        return True

    # ---- the end of the setup -------------------------------------------------------------------

    def at_commit_point(self, point: CommitPoint) -> bool:
        """Return whether the warm-up may handle this commit point. It never returns if the rank must start again."""
        if self._pid is not None and point.initializes_state():
            # The script has yet to load its checkpoint into that state.
            self._shown = self._shown or self._own
            return self._shown is None
        if self._finish():
            self._report_setup(point.optimizer)
        return True

    def _report_setup(self, optimizer: Optimizer) -> None:
        updates = count_updates()
        ahead = None if updates is None or self._saved_updates is None else updates - self._saved_updates
        loaded = None
        if self._evidence.has_loaded(has_updates=updates is not None):
            loaded = self._own
        elif ahead is not None and ahead > 0:
            # Pretrained weights that are copied for each job are recent too, so only the counter proves progress.
            loaded = self._staged
        if loaded is not None:
            self._report_and_wait("unusable" if _has_nan_weights(optimizer) else "loaded", loaded, ahead)
        if self._shown is not None or not self._may_restore:
            self._report_and_wait("ignored", self._own)
        self._report("unaffected", self._own)

    def script_ended(self, error: BaseException | None) -> None:
        """Report a setup that has ended, with or without an `error`. Returns if no checkpoint can be the cause."""
        if not self._finish():
            return
        if not self._may_restore and (error is None or self._own is None):
            self._report_and_wait("ignored")
        if self._own is not None:
            # The sandbox makes a torn file look missing. Other errors are expected of a rank that loads alone.
            self._report_and_wait("unusable" if isinstance(error, FileNotFoundError) else "loaded", self._own)
        if self._shown is not None:
            if self._has_left and error is None:  # it has found its results
                self._report_and_wait("loaded", self._shown)
            self._report_and_wait("ignored")

    def _finish(self) -> bool:
        """Stop observing. Returns False if that has happened before."""
        if self._pid != os.getpid():
            return False
        self._pid = None
        self._patches.remove()
        if self._deadline is not None:
            self._deadline.cancel()
            self._deadline.join(self._timeout_s)
        return True

    def _report(
        self, outcome: OwnCheckpointOutcome, path: str | None = None, ahead: int | None = None
    ) -> None:
        name = path and path.encode(errors="backslashreplace").decode()

        def event_of(worker: int) -> OwnCheckpointChecked:
            return OwnCheckpointChecked(worker=worker, outcome=outcome, path=name, updates_ahead=ahead)

        if self._session is None:
            spare_start.report_once(event_of)
        else:
            self._session.link.send(event_of(self._session.worker))

    def _report_and_wait(
        self, outcome: OwnCheckpointOutcome, path: str | None = None, ahead: int | None = None
    ) -> NoReturn:
        # The console shows the output since this mark when a warm-up is ended, as the reason for a failure.
        launch.begin_warm_up()
        self._report(outcome, path, ahead)
        if self._session is not None:
            self._session.segment.enter(Phase.WAITING)
        clock.sleep(_MAX_WAIT_S)
        print_own("keepstep: the other ranks have not finished their setup")
        os._exit(EXIT_STRANDED)


def _has_nan_weights(optimizer: Optimizer) -> bool:
    from keepstep.transparent.tensors.optim.traits import parameters_of
    from keepstep.worker.session.watchers.nan_watch import any_nan

    return any_nan(parameters_of(optimizer))
