"""Decide, in both modes, which changed inputs stop a resume that lacks --resume-with-changes. Must not import torch.

Going on would ignore the user's change, or apply only a part of it. But a requeued job has nobody to pass the flag, so
whatever the launch or the job itself has changed must not stop it.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Callable, Iterable

from keepstep.core.checkpoints.types import CHANGES_FLAG
from keepstep.patching.builtin_functions import unredirected
from keepstep.worker.process.inputs.job_times import JobTimes
from keepstep.worker.process.inputs.setup_inputs import (
    CONFIGURATION_SUFFIXES,
    SYSTEM_FILE,
    InputChange,
    InputChangeKind,
    is_in_secrets,
)

DESPITE_VARIABLE = "KEEPSTEP_RESUME_DESPITE"
# Its words for all settings and for all data files. It may also name single variables, options and files.
ARGUMENTS, DATA = "arguments", "data"

_MAX_LISTED = 5
_MAX_LISTED_CHARS = 200  # a long rejection is cut off, and the advice comes last
# The script's own checkpoints are often copied to each job anew, and the resume overwrites what it loads from them.
_WEIGHTS = re.compile(r"\.(pt|pth|ckpt|safetensors|distcp|metadata)$|(model|optimizer|scheduler)[^/]*\.bin$")
_CREDENTIAL_STEMS = ("credentials", "token", "key", "secret", "secrets", "service-account", "service_account")
_real_stat = unredirected(os.stat)  # a sandbox hides some files


def accepted_changes() -> set[str]:
    """Return the words with which the user has asked to resume despite changes."""
    return {word.strip() for word in os.environ.get(DESPITE_VARIABLE, "").split(",")} - {""}


class ResumeCheck:
    """Tells the user's changes from the others.

    Args:
        directory: The job's start directory.
        launched_ns: When this node's part of the job started.
        is_rollback: Whether this very job has saved the checkpoint. It then goes on with the settings that it began
            with, whatever the user has prepared for the next job.
        is_own: Takes a file's name and its time of change. Returns whether a job has written it, or None if it cannot
            tell. Any change while a job ran may then be that job's.
    """

    def __init__(
        self,
        directory: str,
        times: JobTimes,
        *,
        launched_ns: int,
        is_rollback: bool,
        is_own: Callable[[str, int], bool | None] = lambda name, modified_ns: None,
    ) -> None:
        self._directory = directory
        self._times = times
        self._launched_ns = launched_ns
        self._is_rollback = is_rollback
        self._is_own = is_own

    def made_by_user(self, changes: Iterable[InputChange]) -> list[InputChange]:
        """Return the changes that neither the launch nor an earlier job explains."""
        return [change for change in changes if not change.is_incidental and self._is_users(change)]

    def _is_users(self, change: InputChange) -> bool:
        if change.kind is InputChangeKind.SETTING:
            return not self._is_rollback
        path = os.path.join(self._directory, change.name)
        found = _status(path)
        if change.kind is InputChangeKind.REMOVED:
            # A setup also stops reading a file once its results are cached, and a node's own files go with the node.
            is_in_project = not os.path.isabs(change.name) and _status(os.path.dirname(path)) is not None
            return found is None and is_in_project and not self._is_rollback
        if found is None:
            return False
        is_own = self._is_own(change.name, found.st_mtime_ns)
        # The saved run cannot go on without its data, even in a rollback.
        if change.kind is InputChangeKind.HELD_DATA:
            return not is_own
        is_from_this_launch = self._launched_ns <= found.st_mtime_ns <= time.time_ns()
        if is_own or is_from_this_launch or self._is_exempt(change.name):
            return False
        # A job that was cut off continues its ledger, so its next launch looks like a rollback.
        if self._is_rollback:
            return self._times.is_after_all(found.st_mtime_ns)
        # An old file is read only now because a cache is missing, or because of another change.
        if change.kind is InputChangeKind.ADDED and self._times.is_before_all(found.st_ctime_ns):
            return False
        return is_own is False or self._times.was_idle(found.st_mtime_ns)

    def _is_exempt(self, name: str) -> bool:
        """Guess whether a file belongs to the node, is a credential, or is a checkpoint of the script."""
        stem = os.path.basename(name).partition(".")[0]
        if is_in_secrets(name, self._directory) or stem.lower() in _CREDENTIAL_STEMS or _WEIGHTS.search(name):
            return True
        # Containers get the job's configuration in /etc.
        if os.path.isabs(name) and SYSTEM_FILE.search(name):
            return not name.endswith(CONFIGURATION_SUFFIXES)
        return name.startswith(".git/") or name.endswith(".lock")


def _status(path: str) -> os.stat_result | None:
    try:
        return _real_stat(path)
    except (OSError, ValueError):
        return None


def why_refused(changes: Iterable[InputChange]) -> str | None:
    """Name the user's changes and the ways to go on. Returns None if the user has accepted them all."""
    accepted = accepted_changes()
    refused = {
        change.text: change for change in changes if accepted.isdisjoint((change.name, _word_for(change)))
    }
    if not refused:
        return None
    listed = "; ".join(text[:_MAX_LISTED_CHARS] for text in list(refused)[:_MAX_LISTED])
    if len(refused) > _MAX_LISTED:
        listed += f" (and {len(refused) - _MAX_LISTED} more)"
    words = sorted({change.name or _word_for(change) for change in refused.values()})
    if len(",".join(words)) > _MAX_LISTED_CHARS:
        words = sorted(set(map(_word_for, refused.values())))
    return (
        f"it was saved with other settings or data: {listed}. Undo that to resume, or pass {CHANGES_FLAG} to apply "
        f"the changes. If they do not matter, set {DESPITE_VARIABLE}={','.join(words)}"
    )


def _word_for(change: InputChange) -> str:
    is_setting = change.kind is InputChangeKind.SETTING or change.name.endswith(
        (*CONFIGURATION_SUFFIXES, ".env", ".py")
    )
    return ARGUMENTS if is_setting else DATA
