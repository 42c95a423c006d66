"""A mock of a GPU node for `keepstep doctor --gpu`: NVML, nvidia-smi and a kernel log, all controlled by files."""

from __future__ import annotations

import os
from pathlib import Path

from tests.unit.monitor.sources.test_nvml import compile_library

XID_EVENT = 0x8


class MockGpuNode:
    """Two GPUs at the PCI addresses 0000:10:00 and 0000:11:00. The caller points the doctor at `kernel_log`."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        compile_library(folder / "libnvidia-ml.so.1")
        self.kernel_log = folder / "kern.log"
        self.kernel_log.touch()
        self._state = folder / "state"
        self._state.write_text(
            "gpus 2\n0.uuid 0\n0.bus 16\n0.temperature 40\n1.uuid 1\n1.bus 17\n1.temperature 40\n"
        )
        self._events = 0
        (folder / "nvidia-smi").write_text('#!/bin/sh\necho "nvidia-smi $*"\ncat "$FAKE_NVML"\n')
        (folder / "nvidia-smi").chmod(0o755)
        self.environment = {
            "FAKE_NVML": str(self._state),
            "LD_LIBRARY_PATH": str(folder),
            "PATH": f"{folder}{os.pathsep}{os.environ['PATH']}",
        }

    def send_xid(self, gpu: int, code: int) -> None:
        with self._state.open("a") as state:
            state.write(f"event.{self._events} {gpu * 10_000_000_000 + XID_EVENT * 100_000 + code}\n")
        self._events += 1

    def lose_gpu(self, gpu: int) -> None:
        with self._state.open("a") as state:
            state.write(f"{gpu}.lost 1\n")

    def log(self, line: str) -> None:
        with self.kernel_log.open("a") as log:
            log.write(f"{line}\n")
