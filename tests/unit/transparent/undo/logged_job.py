"""Runs `logged_worker.py`, stores its log as an agent does, and undoes its changes as a resume does."""

import itertools
import os
import subprocess
import sys
from pathlib import Path

from keepstep.agent.undo.service import store_leftovers
from keepstep.checkpoint import signing
from keepstep.checkpoint.undo_log import JobPlace
from keepstep.transparent.undo import logged_changes, storage
from keepstep.transparent.undo.file_undo import FileUndo, UndoScope
from keepstep.transparent.undo.logged_changes import ChangeReader, CheckpointPosition
from keepstep.transparent.undo.set_aside import SetAside
from keepstep.transparent.undo.together import assign_changes

WORKER = Path(__file__).with_name("logged_worker.py")
ROOT = Path(__file__).resolve().parents[4]


def contents(folder):
    return {str(path.relative_to(folder)): path.read_text() for path in folder.rglob("*") if path.is_file()}


class LoggedJob:
    """Its checkpoint is that of step 1, so a worker's first `commit()` is the moment to which files return."""

    def __init__(self, folder):
        self.work = folder / "work"
        self.checkpoints = folder / "checkpoints"
        self.warnings = []
        self._segments = folder / "segments"
        self._workers = itertools.count()

    def create(self):
        self.work.mkdir(exist_ok=True)
        self.checkpoints.mkdir()
        signing.create_key(self.checkpoints)
        return self

    @property
    def aside(self):
        return SetAside(JobPlace(str(self.work), str(self.checkpoints)), "resume")

    def spool(self, code, attempt="a-g0", rank=0, step=0, **variables):
        """Run a worker, and return its segment."""
        worker = str(next(self._workers))
        (self._segments / worker).mkdir(parents=True)
        segment = self._segments / worker / "page"
        command = [sys.executable, WORKER, self.checkpoints, attempt, str(rank), worker, str(step), code]
        environment = os.environ | {"PYTHONPATH": str(ROOT), "KEEPSTEP_PAGE": str(segment)} | variables
        done = subprocess.run(
            command, cwd=self.work, env=environment, capture_output=True, text=True, timeout=60
        )
        assert done.returncode == 0, done.stderr
        return segment

    def run(self, code, **options):
        store_leftovers(self.spool(code, **options).parent)

    def resume_as(self, attempt, step):
        logged_changes.mark_resumed(str(self.checkpoints), attempt, CheckpointPosition("a-g0", step))

    def logs(self):
        return sorted(self.checkpoints.glob("undo-log/rank-0/*.*"))

    def read(self, rank, step=1, host="node", limit=1000, world_size=3):
        key = signing.signing_key(self.checkpoints)
        reader = ChangeReader(self.aside.place, CheckpointPosition("a-g0", step), key, host=host, limit=limit)
        return reader.read(rank, world_size)

    def undo(self, step=1):
        found = [self.read(rank, step) for rank in range(2)]
        self.warnings = found[0].warnings
        undo = FileUndo(assign_changes(found, storage.MountTable())[0], self.aside, UndoScope.RESUME)
        undo.run()
        logged_changes.mark_undone(str(self.checkpoints), found[0].attempts | found[1].attempts)
        return undo.result

    def files(self):
        return contents(self.work)

    def kept(self):
        return contents(self.checkpoints / "set-aside/resume")

    def versions(self):
        return sorted(contents(self.checkpoints / "undo-log/versions").values())
