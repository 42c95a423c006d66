"""Processes that import for every job of a short benchmark what it needs, as for the jobs of the tests (tests/prefork).

Each `keepstep` and each job's fork server would import it for itself, and on two cores that took half of a run that is to
end within 50 s.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

ROOT = Path(__file__).resolve().parent.parent
sys.path.append(str(ROOT))

from tests.prefork.commands import Handed  # noqa: E402 - tests are not installed
from tests.prefork.importing import importing  # noqa: E402

LIMIT_S = 60.0


@contextlib.contextmanager
def imported_once() -> Iterator[None]:
    """Until the end of the block, `keepstep` and the workers of `--preload` are forked. Raises TimeoutError."""
    with tempfile.TemporaryDirectory(prefix="keepstep-", dir="/tmp") as folder:  # a socket's path is short
        workers, commands = Path(folder) / "workers", Path(folder) / "commands"
        paths = [os.environ.get("PYTHONPATH", ""), str(ROOT / "tests" / "prefork")]
        found = {"TEST_NURSERY": str(workers), "PYTHONPATH": os.pathsep.join(filter(None, paths))}
        with (
            importing("tests.prefork.workers", str(workers), "torch"),
            importing("tests.prefork.commands", str(commands)),
            mock.patch.dict(os.environ, found),
            mock.patch.object(Handed, "path", str(commands)),
            mock.patch.object(subprocess, "Popen", Handed),
        ):
            deadline_s = time.monotonic() + LIMIT_S
            while not (workers.exists() and commands.exists()):  # who comes before torch is imported waits
                if time.monotonic() > deadline_s:
                    raise TimeoutError("no process imports what the jobs need")
                time.sleep(0.01)
            yield
