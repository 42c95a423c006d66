"""Steps of a plan that wait for drills."""

from __future__ import annotations

import contextlib
import os
import time
from dataclasses import dataclass, field
from pathlib import Path

import psutil

from keepstep.client.job import status_of
from keepstep.ledger.rundir import RunDirectory
from keepstep.ledger.store import LedgerReader
from tests.support.waiting import wait_until
from tests.transparent.harness.plan import Call

BACK_TO_BACK = ("--drill-interval", "0.01")
WAIT_S = 110.0
STEPS_PER_DRILL = 3
ASKS_AGAIN_S = 1.5  # a connected drill that has slept for this long needs more steps


def drill_results(run_dir: Path, checks: tuple[str, ...] = ("drill",)) -> list[dict]:
    """Return the ledger's notes of the drills that had a result."""
    with LedgerReader(run_dir / "ledger.sqlite") as ledger:
        notes = [entry.value() for entry in ledger.entries() if entry.kind == "note"]
    return [note for note in notes if note.get("check") in checks]


def waiting_drill(run_dir: Path) -> int | None:
    """Return the process id of a drill that is connected to its rank."""
    for process in psutil.process_iter():
        try:
            if (
                "keepstep.transparent.startup.drill_main" in process.cmdline()
                and process.environ().get("KEEPSTEP_RUN_DIR", "").startswith(str(run_dir))  # or a node's
                and _has_tcp_socket(process.pid)
                and any(link.status == "ESTABLISHED" for link in process.net_connections("tcp"))
            ):
                return process.pid
        except (psutil.Error, OSError):
            pass
    return None


def _has_tcp_socket(pid: int) -> bool:
    """Much cheaper than a list of connections, for which the kernel scans its whole table."""
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(OSError):  # not a socket
            if os.getxattr(descriptor, "system.sockprotoname").startswith(b"TCP"):
                return True
    return False


def _is_asleep(pid: int) -> bool:
    """On a busy machine, a drill has work for many seconds without getting a core."""
    with contextlib.suppress(psutil.Error):
        return psutil.Process(pid).status() == psutil.STATUS_SLEEPING
    return False


def hold_for_drill(step):
    """Hold the job until a drill has connected to its rank."""
    return Call(
        step,
        lambda run_dir: wait_until(lambda: waiting_drill(run_dir), WAIT_S, "a drill", poll_s=0.05),
        pace_s=WAIT_S,
    )


@dataclass(slots=True)
class Drills:
    """From `step` on, let the job take only the steps that drills need, which is three for each.

    It ends when each kind of rank, and at least `count` drills, have had a result. With `stop`, so does the job.
    """

    step: int = 2
    count: int = 1
    stop: bool = False
    _served: int | None = field(default=None, repr=False)
    _until_step: int = field(default=0, repr=False)

    def hold(self, run_dir: Path, step: int) -> bool:
        """Block until the job may commit `step`. Returns whether the drills have ended."""
        began_s, asleep_s = time.monotonic(), 0.0
        while step >= self._until_step:
            status = status_of(RunDirectory(run_dir))
            protection, verification = status["protection"], status["verification"]
            results = drill_results(run_dir, ("drill", "caches"))
            if len(results) >= self.count and not verification["drill_pending_ranks"]:
                return True
            if (drill := waiting_drill(run_dir)) is None:
                asleep_s = 0.0
            if drill not in (None, self._served):
                self._served, self._until_step = drill, step + STEPS_PER_DRILL
            elif asleep_s > ASKS_AGAIN_S:
                self._until_step = step + 1
            elif not protection["on"] and verification["drill_result"] != "cannot_restore":
                self._until_step = step + 1  # such as a mirror that is not complete yet
            else:
                assert time.monotonic() < began_s + WAIT_S, f"no drill has run: {verification}"
                time.sleep(0.1)
                asleep_s += 0.1 * (drill is not None and _is_asleep(drill))
        return False
