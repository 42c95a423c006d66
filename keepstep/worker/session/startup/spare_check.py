"""Check that this worker can run a rank: multiply two known matrices on its device, and measure free memory.

The check runs before a worker becomes idle, and again at the controller's request. It has its own thread, so
a hung device blocks neither the worker nor a promotion.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import torch

from keepstep import clock
from keepstep.core.events import SpareChecked
from keepstep.core.faults import CheckFault
from keepstep.exit_codes import EXIT_CHECK_FAILED
from keepstep.system.host_memory import read_host_memory

if TYPE_CHECKING:
    from keepstep.worker.session.session import Session

SIDE = 256
# The sum of the product's entries, weighted by index modulo 97. All are integers, exact in float32 and TF32.
KNOWN_SUM = 110_938
REPETITIONS = 3
FIRST_DEADLINE_S = 60.0
FAILED_CHECK_WAIT_S = 60.0


@dataclass(frozen=True, slots=True)
class CheckResult:
    """The result of a check. `problem` is None if it passed. `free_bytes` is 0 if unknown."""

    problem: str | None
    free_bytes: int
    seconds: float


def check_device(device: torch.device) -> CheckResult:
    """Run the test computation and measure free memory. Never raises."""
    started_s = time.monotonic()
    try:
        problem = _why_gpu_is_missing(device) or _why_multiplication_fails(device)
        free_bytes = 0 if problem else _free_bytes(device)
    except Exception as error:  # any error from a broken device is the result
        first = (str(error).splitlines() or [""])[0]
        problem = f"{type(error).__name__}: {first[:300]}"
        free_bytes = 0
    return CheckResult(problem, free_bytes, time.monotonic() - started_s)


def _why_gpu_is_missing(device: torch.device) -> str | None:
    if device.type == "cuda" and 0 < (visible := torch.cuda.device_count()) <= (device.index or 0):
        return (
            f"{device} does not exist (visible GPUs: {visible}); each rank and each spare needs its own GPU"
        )
    return None


def _why_multiplication_fails(device: torch.device) -> str | None:
    numbers = torch.arange(SIDE * SIDE)
    left = ((numbers * 7 + 3) % 11 - 5).reshape(SIDE, SIDE).to(device, torch.float32)
    right = ((numbers * 5 + 1) % 13 - 6).reshape(SIDE, SIDE).to(device, torch.float32)
    weights = (numbers % 97).reshape(SIDE, SIDE)
    with torch.no_grad():
        for _ in range(REPETITIONS):
            found = int(((left @ right).cpu().long() * weights).sum())
            if found != KNOWN_SUM:
                return (
                    f"{device} computed a wrong result: the test product should sum to {KNOWN_SUM}, got "
                    f"{found}"
                )
    return None


def _free_bytes(device: torch.device) -> int:
    if device.type == "cuda":
        return int(torch.cuda.mem_get_info(device)[0])
    return free_host_bytes()


def free_host_bytes() -> int:
    """Return the host memory that is available without swapping, within this process's cgroup limits."""
    return read_host_memory().available_bytes


def device_of(session: Session) -> torch.device:
    """Return the device that this worker trains on, or the CPU while that is not known."""
    if session.gpu is not None:
        return torch.device("cpu") if session.gpu.index is None else session.gpu
    if session.device_type == "cuda":
        return torch.device("cuda", int(os.environ.get("LOCAL_RANK", "0")))
    return torch.device("cpu")


def held_bytes(device: torch.device) -> int:
    """Return the memory that this process holds on `device`: reserved GPU memory, or resident host memory."""
    if device.type == "cuda":
        return int(torch.cuda.memory_reserved(device))
    segments = int(Path("/proc/self/statm").read_text(encoding="ascii").split()[1])
    return segments * os.sysconf("SC_PAGE_SIZE")


class SpareCheck:
    """Runs and counts one worker's checks. `faults` are injected check failures."""

    def __init__(self, session: Session, faults: Sequence[CheckFault] = ()) -> None:
        self._session = session
        self._faults = faults
        self._count = 0

    def run_initial_check(self) -> None:
        """Run and report the first check. If it fails, wait to be killed and never return.

        In observe mode, a failure is only reported and the worker continues.
        """
        done = threading.Event()
        passed: list[bool] = []

        def work() -> None:
            passed.append(self._check_and_report())
            done.set()

        threading.Thread(target=work, name="keepstep-check", daemon=True).start()
        if not clock.wait(done.wait, FIRST_DEADLINE_S):
            self._report(
                CheckResult(
                    f"the device returned no result within {FIRST_DEADLINE_S:.0f} s", 0, FIRST_DEADLINE_S
                )
            )
        if passed != [True] and not self._session.groups.observing:
            clock.sleep(FAILED_CHECK_WAIT_S)
            self._session.terminate("the device check failed", status=EXIT_CHECK_FAILED)

    def recheck(self) -> None:
        """Start another check in a new thread. Called on the listener thread at the controller's request."""
        if not self._session.joined:
            threading.Thread(target=self._check_and_report, name="keepstep-check", daemon=True).start()

    def _check_and_report(self) -> bool:
        result = check_device(device_of(self._session))
        self._count += 1
        session = self._session
        for fault in self._faults:
            if fault.applies_to(session.worker, session.identity.slot, self._count):
                result = CheckResult(f"injected fault: {fault}", result.free_bytes, result.seconds)
        self._report(result)
        return not result.problem

    def _report(self, result: CheckResult) -> None:
        session = self._session
        if result.problem:
            session.log(f"cannot run a rank: {result.problem}")
        session.link.send(
            SpareChecked(
                worker=session.worker,
                ok=not result.problem,
                detail=result.problem or "",
                free_bytes=result.free_bytes,
                seconds=result.seconds,
            )
        )
