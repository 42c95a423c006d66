"""A job of `workloads/gpu_job.py`, which does its imports at once and uses the GPU only after `start`."""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import psutil

from benchmarks.support.common import ROOT
from keepstep.tools.doctor.gpu.stuck_processes import abort_with_stacks
from keepstep.tools.local_job import JobFailed, LaunchedJob
from tests.support.job import read_ledger

SCRIPT = ROOT / "benchmarks" / "workloads" / "gpu_job.py"
POLL_S = 0.05
OVERHEAD_WAIT_S = 15.0
STEPS_BEFORE_SAVE = 2
VARIABLES = {
    "OMP_NUM_THREADS": "1",  # torchrun sets this only for several ranks
    "CUBLAS_WORKSPACE_CONFIG": ":4096:8",
    "NCCL_SOCKET_IFNAME": "lo",
    "GLOO_SOCKET_IFNAME": "lo",
    "NCCL_MNNVL_ENABLE": "0",
    "HF_HUB_OFFLINE": "1",
    "PYTHONFAULTHANDLER": "1",  # for the stacks of a stuck job
}
_REPORT = re.compile(r"report (\{.*\})$")

Report = dict[str, Any]


class GatedJob:
    """One rank without a spare. `folder` gets its console, run directory, status and any stacks or timeline.

    After `start`, every wait raises JobFailed once the job has ended or used up its time.

    Args:
        flags: Options of `keepstep run`, or None for torchrun.
    """

    def __init__(self, folder: Path, arguments: Sequence[str], flags: Sequence[str] | None) -> None:
        self.folder = folder
        self._reports: list[Report] = []
        self._deadline_s = 0.0
        self._shared_bytes_before = 0
        paths = filter(None, (os.environ.get("PYTHONPATH"), str(ROOT)))
        variables = VARIABLES | {"PYTHONPATH": os.pathsep.join(paths)}
        if flags is None:
            variables["KEEPSTEP_DISABLE"] = "1"
            variables["PET_LOCAL_ADDR"] = (
                "127.0.0.1"  # torchrun would otherwise have to resolve the host's name
            )
        self._job = LaunchedJob(
            SCRIPT,
            [str(folder), *arguments],
            ranks=1,
            spares=0,
            run_dir=folder / "run",
            environment=variables,
            placement=flags or (),
        )

    def __enter__(self) -> GatedJob:
        return self

    def __exit__(self, *_: object) -> None:
        self.end()

    def start(self, limit_s: float) -> None:
        """Let the job use the GPU for at most `limit_s`."""
        self._deadline_s = time.monotonic() + limit_s
        self._shared_bytes_before = psutil.virtual_memory().shared
        (self.folder / "start").touch()

    def end(self) -> None:
        """Stop the job, and wait until it has exited."""
        self._job.__exit__()

    def abort(self) -> None:
        """Kill a job that has failed, and keep its status and the stacks of its processes."""
        if self._job.exit_code is None:
            self.status()
            (self.folder / "stacks.txt").write_text(abort_with_stacks(self._job.processes()))

    # ---- observation ----------------------------------------------------------------------------

    def reports(self, kind: str) -> list[Report]:
        """Return what the script has reported so far."""
        found = filter(None, map(_REPORT.search, self._job.console_lines()))
        self._reports += [json.loads(match[1]) for match in found]
        return [report for report in self._reports if report["kind"] == kind]

    def wait_for(self, kind: str, awaited: str) -> Report:
        """Return the script's first report of `kind`."""
        self._wait(lambda: bool(self.reports(kind)), awaited)
        return self.reports(kind)[0]

    def status(self) -> dict[str, Any]:
        """Return Keepstep's status, and keep it in the folder. It is empty under torchrun."""
        status = self._job.status()
        if status:
            with (self.folder / "status.jsonl").open("a") as file:
                file.write(json.dumps(status) + "\n")
        return status

    def status_with_overhead(self) -> dict[str, Any]:
        """Return the status once it has an overhead, or after OVERHEAD_WAIT_S. Agents report it only now and then."""
        until_s = time.monotonic() + OVERHEAD_WAIT_S
        self._wait(
            lambda: bool(self._job.status().get("overhead")) or time.monotonic() > until_s, "its status"
        )
        return self.status()

    def host_bytes(self) -> int:
        """Return the anonymous memory of all the job's processes, plus the growth of the machine's shared memory.

        A mirror is in shared memory, whether or not a process maps it. So is the memory that CUDA pins.
        """
        total_bytes: int = psutil.virtual_memory().shared - self._shared_bytes_before
        for process in self._job.processes():
            with contextlib.suppress(OSError):  # it has exited
                text = Path(f"/proc/{process.pid}/smaps_rollup").read_text()
                total_bytes += 1024 * sum(map(int, re.findall(r"Pss_Anon: +(\d+) kB", text)))
        return total_bytes

    def _wait(self, condition: Callable[[], bool], awaited: str) -> None:
        left_s = max(0.0, self._deadline_s - time.monotonic())
        self._job.wait_until(condition, timeout_s=left_s, what=awaited, poll_s=POLL_S)

    def _wait_for_steps(self, count: int) -> Report:
        """Return the report of the `count`th step that ends from now on."""
        index = len(self.reports("step")) + count - 1
        self._wait(lambda: len(self.reports("step")) > index, "further steps")
        return self.reports("step")[index]

    # ---- after the timed steps ------------------------------------------------------------------

    def record_timeline(self) -> Path:
        """Return the file of a new timeline, once its last step has been committed."""
        (self.folder / "record").touch()
        self.wait_for("recording", "the start of the timeline")
        (self.folder / "record").unlink()  # a replacement must not record
        self.wait_for("recorded", "the end of the timeline")
        self._wait_for_steps(2)
        return self.folder / "timeline.json"

    def recover(self, *, kill_after_s: float) -> float:
        """Kill the rank within a step, and return the time until its replacement has finished that step."""
        last = self._wait_for_steps(1)
        time.sleep(kill_after_s)
        killed_s = time.time()
        os.kill(last["pid"], signal.SIGKILL)

        def new_steps() -> list[Report]:
            steps = self.reports("step")
            finished = max(step["step"] for step in steps if step["pid"] == last["pid"])
            return [step for step in steps if step["time_s"] > killed_s and step["step"] > finished]

        self._wait(lambda: bool(new_steps()), "a step of the replacement")
        self._wait(lambda: all(row["state"] == "closed" for row in self._job.incidents()), "the recovery")
        incidents = self._job.incidents()
        if [(bool(row.get("rebuilt_from_mirrors")), row["steps_lost"]) for row in incidents] != [(True, 0)]:
            raise JobFailed(f"the rank was not rebuilt once from its mirror:\n{self._job.last_output()}")
        return float(new_steps()[0]["time_s"] - killed_s)

    def stop_with_save(self) -> Report:
        """Stop the job once it is covered by its mirror. Return the ledger's `seconds` and `bytes` of the save."""
        self._wait(lambda: bool((self._job.status().get("mirrors") or {}).get("covered")), "the mirror")
        self._wait_for_steps(STEPS_BEFORE_SAVE)
        self._job.terminate()
        self._job.wait_for_exit(timeout_s=max(0.0, self._deadline_s - time.monotonic()))
        for note in read_ledger(self._job.run_dir, "note"):
            if note.get("about") == "checkpoint" and "bytes" in note and "seconds" in note:
                return note
        raise JobFailed(f"the job stopped without a checkpoint:\n{self._job.last_output()}")
