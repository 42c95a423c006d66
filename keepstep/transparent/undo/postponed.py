"""`PostponedFiles`: an earlier run's files that stay in place until the resumed script is about to create them again.

If the script's older saves are gone for good, its newer ones are all that the script could restart from.
So each is out of the way only for the step that created it. Must not import torch.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from keepstep.checkpoint.undo_log import JobPlace
from keepstep.transparent.sandbox import paths
from keepstep.transparent.sandbox.originals import posix
from keepstep.transparent.undo.set_aside import SetAside

MAX_POSTPONED = 64


class PostponedFile(NamedTuple):
    """A file or directory that an earlier run has created after `step` committed steps.

    Attributes:
        returns: Whether it is put back unless the script creates it again, as a save on SIGTERM would not be.
        kept_at: Where it is while it is out of the way.
        has_returned: It has been put back, and moves again only if it would make the script fail.
    """

    path: str
    step: int
    returns: bool
    kept_at: str | None = None
    has_returned: bool = False


class PostponedFiles:
    """Those of one rank.

    Args:
        log: Gets a line for each file that moves.
    """

    def __init__(self, files: Iterable[PostponedFile], aside: SetAside, log: Callable[[str], None]) -> None:
        self.files = {file.path: file for file in files}
        self.aside = aside
        self._log = log
        self._due_step: int | None = 0

    def before_step(self, step: int) -> bool:
        """Call before the barrier after which `step` steps are committed. Returns whether `files` may have changed."""
        if self._due_step is None or step < self._due_step:
            return False
        for file in list(self.files.values()):
            due_step = _due_step(file)
            if due_step is not None and due_step <= step:
                if file.kept_at is None:
                    self._move(file, may_return=file.returns)
                else:
                    self._put_back(file, file.kept_at)
        due_steps = [_due_step(file) for file in self.files.values()]
        self._due_step = min((due for due in due_steps if due is not None), default=None)
        return True

    def at_end(self) -> None:
        """Put back what the script has not created again."""
        for file in list(self.files.values()):
            if file.kept_at is not None:
                self._put_back(file, file.kept_at)

    def make_room(self, path: str) -> None:
        """Call if the script is about to fail because `path` exists."""
        if (file := self.files.get(path)) is not None and file.kept_at is None:
            self._move(file, may_return=False)

    def _move(self, file: PostponedFile, *, may_return: bool) -> None:
        del self.files[file.path]
        if paths.status(file.path) is None:
            return
        try:
            kept_at = self.aside.move(file.path)
        except OSError as error:
            self._log(f"warning: the earlier run's {file.path} cannot be set aside: {error}")
            return
        self._log(f"set aside the earlier run's {file.path} as {kept_at}")
        if may_return:
            self.files[file.path] = file._replace(kept_at=kept_at)

    def _put_back(self, file: PostponedFile, kept_at: str) -> None:
        del self.files[file.path]
        if paths.status(file.path) is not None:
            return
        try:
            posix.rename(kept_at, file.path)
        except OSError:  # the log has said where it is
            return
        self._log(f"put back the earlier run's {file.path}, which the script has not created again")
        self.files[file.path] = file._replace(kept_at=None, has_returned=True)


class UndoState(NamedTuple):
    """What a rank's record holds about its undo log, for a replacement and for a resume.

    Attributes:
        aside_name: The `name` of the rank's `SetAside`.
        gone: The `stamp_of` each file that the resume could not return to its old version.
    """

    attempt: str
    place: JobPlace
    aside_name: str = ""
    postponed: tuple[PostponedFile, ...] = ()
    gone: Mapping[str, Sequence[int]] = {}

    def encode(self) -> bytes:
        return json.dumps(self).encode()

    @classmethod
    def decode(cls, data: bytes) -> UndoState:
        attempt, place, aside_name, postponed, *gone = json.loads(data)
        # Release 0.7.0 has stored a time after each file's step.
        files = tuple(PostponedFile(path, step, *rest[-3:]) for path, step, *rest in postponed)
        return cls(attempt, JobPlace(*place), aside_name, files, *gone)


def _due_step(file: PostponedFile) -> int | None:
    if file.has_returned:
        return None
    # Another rank may create the file until it has reached the barrier that ends the step.
    return file.step if file.kept_at is None else file.step + 2
