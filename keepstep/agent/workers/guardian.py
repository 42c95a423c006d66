"""A helper process that removes an embedded agent's workers and files after the agent's process dies.

The helper waits on a pipe, which closes however the launcher exits, including SIGKILL. PR_SET_PDEATHSIG is
not enough: it reaches only direct children (not DataLoader workers or files), is tied to the parent *thread*,
and needs code between fork and exec.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import keepstep
from keepstep.agent.undo.service import store_leftovers
from keepstep.agent.workers import cleanup
from keepstep.wire.memory.standstill import StandstillWait

END_DEADLINE_S = 5.0


class Guardian:
    """The agent's end of the pipe. When it closes, processes that use `segments` are killed and `remove` is
    deleted.
    """

    def __init__(self, segments: Path, remove: Sequence[Path] = ()) -> None:
        root = str(Path(keepstep.__file__).parent.parent)
        self._child = subprocess.Popen(
            # -S: the helper needs no installed packages and starts faster without them.
            [sys.executable, "-S", "-m", "keepstep.agent.workers.guardian", str(segments), *map(str, remove)],
            env={"PYTHONPATH": root, "PATH": os.environ.get("PATH", "")},
            cwd="/",
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )

    def dismiss(self) -> None:
        """Let the helper run its cleanup and exit. Blocks for up to twice END_DEADLINE_S."""
        assert self._child.stdin is not None
        self._child.stdin.close()
        try:
            self._child.wait(END_DEADLINE_S)
        except subprocess.TimeoutExpired:
            self._child.kill()
            with contextlib.suppress(subprocess.TimeoutExpired):  # it is stuck in the kernel
                self._child.wait(END_DEADLINE_S)


def main(segments: Path, *remove: Path) -> None:
    """Wait for the pipe to close, then kill the workers and remove the directories."""
    while os.read(0, 4096):
        pass
    StandstillWait("the workers are killed", None, warn=lambda text: None).run(segments)  # it has no log
    cleanup.kill_users_of(segments)
    store_leftovers(segments)
    for folder in remove:
        cleanup.remove(folder)


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
