"""Fork the jobs of a quick benchmark from preloaded processes, as the tests do (see tests/prefork).

Otherwise every `keepstep` command and fork server repeats the imports, which took half of a 50 s run on two
cores.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

from tests.prefork.commands import PreforkPopen
from tests.prefork.servers import running_server

ROOT = Path(__file__).resolve().parents[2]
LIMIT_S = 60.0
PRELOAD = "torch,torch.distributed.fsdp,torch.utils.data"


@contextlib.contextmanager
def prefork_servers() -> Iterator[None]:
    """Fork `keepstep` commands and their workers within the block. Raises TimeoutError."""
    with tempfile.TemporaryDirectory(prefix="keepstep-", dir="/tmp") as folder:  # socket paths must be short
        workers, commands = Path(folder) / "workers", Path(folder) / "commands"
        paths = [os.environ.get("PYTHONPATH", ""), str(ROOT / "tests" / "prefork")]
        found = {"TEST_PREFORK_SOCKET": str(workers), "PYTHONPATH": os.pathsep.join(filter(None, paths))}
        with (
            running_server("tests.prefork.workers", str(workers), "torch"),
            running_server("tests.prefork.commands", str(commands)),
            mock.patch.dict(os.environ, found, KEEPSTEP_PRELOAD=PRELOAD),
            mock.patch.object(PreforkPopen, "path", str(commands)),
            mock.patch.object(subprocess, "Popen", PreforkPopen),
        ):
            deadline_s = time.monotonic() + LIMIT_S
            while not (workers.exists() and commands.exists()):  # early clients wait for torch to load
                if time.monotonic() > deadline_s:
                    raise TimeoutError("the prefork servers did not start")
                time.sleep(0.01)
            yield
