"""Keeps a repeated setup from changing the job's files. It is this mode's only use of transparent mode's sandbox.

`transparent/startup/contained.py` enters the sandbox before the script's first line. This module must not import torch.
"""

from __future__ import annotations

from collections.abc import Callable

from keepstep.transparent import sandbox


def contain(*, resumes: bool) -> None:
    """Call in a worker that repeats the setup. One that a wrapper program has started enters only now."""
    sandbox.enter(hides=False)
    if resumes:
        sandbox.share_new_files()


def end_setup() -> bytes:
    """Call before the first step. Returns what `learn_setup` needs to know about the files of this setup."""
    sandbox.end_setup()
    return sandbox.describe_setup() if sandbox.shares_new_files() or not sandbox.active() else b""


def learn_setup(description: bytes) -> None:
    """Take the result of `end_setup` in the rank that this worker warms up as."""
    sandbox.load_history(description)


def leave_sandbox(log: Callable[[str], object]) -> None:
    """Give the script the real files, once it holds a rank's state or has none to wait for. Training thread."""
    # No snapshot replaces the script's variables, so it goes on using the names that it has chosen.
    for warning in sandbox.leave(keeps_own_names=True):
        log(f"warning: {warning}")
