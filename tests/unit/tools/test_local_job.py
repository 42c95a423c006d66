"""A signal during startup must not leak the process being started."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Callable
from pathlib import Path

import psutil
import pytest

from keepstep.tools.local_job import LaunchedJob, stoppable
from tests.support.cluster import Process


def node(folder: Path) -> object:
    return Process(["sleep", "600"], folder, "agent", dict(os.environ))


def job(folder: Path) -> object:
    return LaunchedJob("train.py", [], ranks=1, spares=0, run_dir=folder / "run")


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.parametrize("start", [node, job])
def test_signal_during_start_leaves_no_process(
    start: Callable[[Path], object], number: signal.Signals, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun: list[int] = []

    class Interrupted(subprocess.Popen):  # type: ignore[type-arg]
        def _execute_child(self, *arguments: object) -> None:
            super()._execute_child(*arguments)  # type: ignore[misc]
            begun.append(self.pid)
            signal.raise_signal(number)

    monkeypatch.setattr(subprocess, "Popen", Interrupted)
    with pytest.raises((SystemExit, KeyboardInterrupt)), stoppable():
        start(tmp_path)
    assert len(begun) == 1 and not psutil.pid_exists(begun[0])
