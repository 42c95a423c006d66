"""Find out whether the tasks of a step run different commands, and so are separate jobs.

Each task creates an empty file named ROUND-NODE-TASK-DIGEST in a shared folder. A wrapper script may run several
commands within one step, so the round counts the task's earlier files.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import shutil
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from keepstep.config.srun.rendezvous import MAX_POLL_S, NOTICE_AFTER_S, POLL_S
from keepstep.errors import in_short
from keepstep.platforms.slurm.allocation import SlurmStep
from keepstep.system import private_files

WAIT_S = 60.0
_NAME = re.compile(r"(\d+)-(\d+-\d+)-(\w+)")
_FALLBACK = "the tasks form one job. Pass --standalone for one job per task"


def is_sweep(
    step: SlurmStep,
    command: Sequence[str],
    tasks: int,
    parents: Sequence[Path],
    notify: Callable[[str], None],
) -> bool:
    """Return whether another task has another command. If that cannot be found out, warn and return False.

    Args:
        tasks: The number of tasks that share the folder, including this one.
        parents: Directories for the folder. The first that can be written is used.
    """
    if tasks < 2:
        return False
    problems = []
    for parent in parents:
        folder = parent / f".{step.name}-commands"
        if tasks < step.tasks:
            folder = folder.with_name(f"{folder.name}-{step.node_index}")
        try:
            return _compare(folder, step, command, tasks, notify)
        except OSError as error:
            problems.append(f"{parent} ({in_short(error)})")
    notify(f"warning: cannot compare the tasks' commands in {' or '.join(problems)}: {_FALLBACK}")
    return False


def _compare(
    folder: Path, step: SlurmStep, command: Sequence[str], tasks: int, notify: Callable[[str], None]
) -> bool:
    private_files.make_users_directory(folder.parent)
    private_files.make_directory(folder)
    if folder.lstat().st_uid != os.geteuid():
        raise PermissionError(f"{folder.name} belongs to another user")
    own = f"{step.node_index}-{step.local_task}"
    turn = str(sum(task == own for _, task, _ in _entries(folder)))
    private_files.touch(
        folder / f"{turn}-{own}-{hashlib.sha256(ascii(tuple(command)).encode()).hexdigest()[:12]}"
    )
    started_s, pause_s, notified = time.monotonic(), POLL_S, False
    while True:
        entries = _entries(folder)
        commands = {(number, digest) for number, _, digest in entries if int(number) <= int(turn)}
        differ = len(commands) > len(dict(commands))
        missing = tasks - sum(number == turn for number, _, _ in entries)
        if differ or missing <= 0:
            break
        absent = f"{missing} of the step's tasks did not put their commands in {folder}"
        if (waited_s := time.monotonic() - started_s) >= WAIT_S:
            notify(f"warning: {absent} within {WAIT_S:g} s: {_FALLBACK}")
            break
        if waited_s >= NOTICE_AFTER_S and not notified:
            notify(f"waiting for up to {WAIT_S:g} s, because {absent}")
            notified = True
        time.sleep(pause_s)
        pause_s = min(1.5 * pause_s, MAX_POLL_S)
    if step.is_task:  # it runs no further command
        with contextlib.suppress(OSError):
            private_files.touch(folder / f"{own}.done")
            if len(list(folder.glob("*.done"))) == tasks:
                shutil.rmtree(folder, ignore_errors=True)
    return differ


def _entries(folder: Path) -> list[tuple[str, ...]]:
    return [match.groups() for match in map(_NAME.fullmatch, os.listdir(folder)) if match]
