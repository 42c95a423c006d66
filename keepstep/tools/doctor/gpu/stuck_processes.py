"""End the processes of a stuck test job, and take their stacks.

The jobs run with PYTHONFAULTHANDLER, so Python prints the stacks of all threads on SIGABRT. That needs no ptrace, no
GIL and no working agent. It covers torchrun's workers, the launcher, and a process that is still importing torch.
"""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Sequence
from pathlib import Path

import psutil

from keepstep.agent.diagnostics import stacks
from keepstep.agent.workers import procfs
from keepstep.core.worker.standstill import QUIET_S
from keepstep.tools.doctor.gpu.time_limit import poll

DUMPS_S = 8.0  # for all processes together
DUMP_POLL_S = 0.02


def abort_with_stacks(processes: Sequence[psutil.Process]) -> str:
    """Kill the processes, and return where each of them was."""
    sections = {}
    for process in processes:
        with contextlib.suppress(psutil.Error, OSError):  # it has exited
            sections[process] = _kernel_state(process)
    try:
        # A process that ran on would show its reaction to a peer's death, instead of where it was stuck.
        _signal_all(processes, signal.SIGSTOP)
        # The GPUs finish what is queued. A death during an NVLink transfer could fault the fabric.
        time.sleep(QUIET_S)
        # Children go first, because some are killed when their parent dies.
        for process in sorted(sections, key=_depth, reverse=True):
            with contextlib.suppress(psutil.Error, OSError):
                dump = _python_stacks(process, DUMPS_S / len(sections))
                sections[process] += dump or "It printed no Python stacks.\n"
    finally:
        _signal_all(processes, signal.SIGKILL)
    return "\n".join(sections.values())


def _signal_all(processes: Sequence[psutil.Process], number: signal.Signals) -> None:
    for process in processes:
        with contextlib.suppress(psutil.Error):
            process.send_signal(number)


def _depth(process: psutil.Process) -> int:
    try:
        return len(process.parents())
    except psutil.Error:
        return 0


def _kernel_state(process: psutil.Process) -> str:
    """Describe a process, and the kernel function in which each thread sleeps. That includes NCCL's threads."""
    variables = procfs.environment(process.pid)
    identity = [f"{name}={variables[name]}" for name in ("RANK", "KEEPSTEP_WORKER") if name in variables]
    lines = [" ".join([f"=== process {process.pid} ({process.status()}):", *identity, *process.cmdline()])]
    for thread in process.threads():
        fields = (procfs.read(process.pid, f"task/{thread.id}/{name}") or b"?" for name in ("comm", "wchan"))
        lines.append(f"task {thread.id}: " + b" in ".join(map(bytes.strip, fields)).decode(errors="replace"))
    return "\n".join(lines) + "\n"


def _python_stacks(process: psutil.Process, timeout_s: float) -> str:
    if not procfs.catches(process.pid, signal.SIGABRT):
        return ""
    stderr = Path(os.readlink(f"/proc/{process.pid}/fd/2"))
    before = stacks.size(stderr)
    # Linux pipes a core dump to the system's handler even with a limit of 0, but not with a limit of 1.
    core_bytes = 1 if process.rlimit(psutil.RLIMIT_CORE)[1] else 0
    process.rlimit(psutil.RLIMIT_CORE, (core_bytes, core_bytes))
    process.send_signal(signal.SIGABRT)
    process.resume()
    poll(lambda: (stat := procfs.stat(process.pid)) is None or stat.state in "ZX", timeout_s, DUMP_POLL_S)
    return stacks.dumped_since(stderr, before).decode(errors="replace")
