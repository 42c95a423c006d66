"""Keeps a repeated setup from changing the job's files. It is this mode's only use of transparent mode's sandbox.

`transparent/startup/contained.py` enters the sandbox before the script's first line. This module must not import torch.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Sequence

from keepstep.transparent import sandbox

#: The result of `sandbox.describe_setup` in the first worker of this rank.
_rank_setup = b""
_rewritten: list[str] = []  # the existing files that a resumed rank's setup has written


def contain(*, resumes: bool) -> None:
    """Call in a worker that repeats the setup. One that a wrapper program has started enters only now."""
    if not sandbox.active():
        from keepstep.transparent.startup import contained  # slow to import, and rarely needed here

        contained.enter()
    if resumes:
        sandbox.share_new_files()


def end_setup(*, is_rank: bool) -> bytes:
    """Call before the first step. In a rank, it returns the argument of `learn_setup`."""
    global _rank_setup
    sandbox.end_setup()
    if is_rank:
        _rewritten[:] = sandbox.written_paths()
        _rank_setup = sandbox.describe_setup()
    return _rank_setup


def learn_setup(description: bytes) -> None:
    """Learn which files the setup has created in the rank that this worker warms up as."""
    global _rank_setup
    _rank_setup = description
    sandbox.load_history(description)


def removed_files() -> list[str]:
    """Return what the rank's setup has created and the job has removed since, for a checkpoint."""
    return sandbox.removed_since(_rank_setup) if _rank_setup else []


def leave_sandbox(log: Callable[[str], object]) -> None:
    """Give the script the real files, once it holds a rank's state or has none to wait for. Training thread."""
    # No snapshot replaces the script's variables, so it goes on using the names that it has chosen.
    for warning in sandbox.leave(keeps_own_names=True):
        log(f"warning: {warning}")


def remove_again(removed: Sequence[str]) -> list[str]:
    """After a resume, remove those of the saved `removed_files` that this process's setup has brought back.

    Returns those that it has found in place, as after a resume that was killed before it got here.
    """
    created = set(sandbox.kept_paths())
    for path in sorted(created.intersection(removed), reverse=True):
        with contextlib.suppress(OSError):  # it is gone, or holds other files
            (os.rmdir if os.path.isdir(path) and not os.path.islink(path) else os.unlink)(path)
    return [path for path in _rewritten if path in removed]
