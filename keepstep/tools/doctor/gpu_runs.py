"""Run the GPU test's jobs: one unprotected, and in each mode one with faults and one without."""

from __future__ import annotations

import json
import os
import re
import tempfile
from collections.abc import Callable, Generator, Iterator
from pathlib import Path

from keepstep.client.job import find_run, request
from keepstep.config.gpu_count import visible_gpus
from keepstep.core.text import counted
from keepstep.errors import KeepstepError, UsageError, in_short
from keepstep.tools.doctor import gpu_results
from keepstep.tools.doctor.host import Check
from keepstep.tools.local_job import JobFailed, LaunchedJob

WORKLOAD = "keepstep.model_aware.doctor_workload"
MIN_RANKS = 2
TIMEOUT_S = 300.0  # for each wait; longer than the workers' own abort and communicator timeouts
POLL_S = 0.2
STEPS_BETWEEN, TRANSPARENT_KILL_STEP = 3, 6
INHERITED_SETTINGS = ("KEEPSTEP_PRELOAD", "KEEPSTEP_STATE_TRANSPORT", "KEEPSTEP_TIMEOUTS")


def checks(log_dir: Path, state_mb: int, progress: Callable[[str], None]) -> Generator[Check, None, None]:
    """Yield each result as soon as it is known. Raises UsageError if `log_dir` cannot be written."""
    try:
        gpus = visible_gpus()
    except UsageError as error:
        yield Check("gpus", "failed", str(error))
        return
    if gpus < MIN_RANKS:
        found = f"found {counted(gpus, 'visible NVIDIA GPU')}; the test needs 2, and 4 for all checks"
        yield Check("gpus", "failed", found, "check nvidia-smi and CUDA_VISIBLE_DEVICES")
        return
    try:
        log_dir.mkdir(parents=True, exist_ok=True)
        folder = Path(tempfile.mkdtemp(prefix="doctor-gpu-", dir=log_dir)).resolve()
    except OSError as error:
        raise UsageError(f"cannot write to --log-dir {log_dir}: {in_short(error)}") from None
    _drop_job_settings()
    yield from GpuTest(folder, gpus, state_mb, progress).run()


def _drop_job_settings() -> None:
    """Clear job settings, so that the test neither joins a real job nor posts to its webhook."""
    for name in list(os.environ):
        if name.startswith(("KEEPSTEP_", "PET_")) and name not in INHERITED_SETTINGS:
            del os.environ[name]
    os.environ.update(KEEPSTEP_CONFIG=os.devnull, KEEPSTEP_SOURCES="none")


class GpuTest:
    """Runs the test on all `gpus`. With three or more, one of them holds a spare."""

    def __init__(self, folder: Path, gpus: int, state_mb: int, progress: Callable[[str], None]) -> None:
        self._folder = folder
        self._ranks = max(MIN_RANKS, gpus - 1)
        self._spares = gpus - self._ranks
        self._state_mb = state_mb
        self._progress = progress
        self._stage = ""

    def run(self) -> Iterator[Check]:
        """Stop at the first job that fails or stalls."""
        layout = f"{self._ranks} ranks and {counted(self._spares, 'spare')}"
        yield Check("gpus", "ok", f"{layout}; logs are in {self._folder}")
        try:
            yield from self._checks()
        except KeepstepError as error:
            yield Check(self._stage, "failed", str(error), "repeat with NCCL_DEBUG=INFO and read the logs")
            if self._stage in ("kill", "hang"):
                yield Check("nccl abort", "failed", f"not confirmed: no recovery from the {self._stage}")

    def _checks(self) -> Iterator[Check]:
        self._begin("unprotected run", "timing plain PyTorch")
        with self._launch("unprotected", "--steps", "0", KEEPSTEP_DISABLE="1") as plain:
            unprotected = _result(plain)

        self._begin("protected run", "starting the job")
        trials = []
        with self._launch("faults", spares=self._spares) as job:
            _wait_for_steps(job)
            for name, rank in (("kill", 1), ("hang", 0), ("migration", self._ranks - 1)):
                if name == "migration" and not self._spares:
                    yield Check(name, "warning", f"not tested: needs {MIN_RANKS + 1} GPUs")
                    continue
                trials.append(self._trial(job, name, rank))
                yield gpu_results.recovery(trials[-1])
        yield gpu_results.abort(trials)
        yield gpu_results.summation_order(job.reader.reports, trials)
        logs = (path.read_bytes() for path in job.run_dir.glob("logs/*.stderr"))
        yield gpu_results.transfer_rate(trials, fell_back=any(b"falling back to TCP" in log for log in logs))

        steps = trials[-1].steps.stop
        self._begin("baseline run", f"repeating {steps} steps without faults")
        with self._launch("baseline", "--steps", str(steps)) as baseline:
            protected = _result(baseline)
        if incidents := baseline.incidents():
            raise JobFailed(f"an incident occurred without a fault: {incidents[0]['reason']}")
        yield gpu_results.exactness(baseline.reader.reports, job.reader.reports, steps)
        yield from gpu_results.costs(protected, unprotected, transparent=False)

        self._begin("transparent run", "timing the script without Keepstep's API")
        with self._launch("transparent", "--transparent") as healthy:
            protected = _result(healthy)
        yield from gpu_results.costs(protected, unprotected, transparent=True)
        self._begin("transparent kill", "rank 1")
        faults = json.dumps([f"rank=1,step={TRANSPARENT_KILL_STEP},at=between"])
        with self._launch(
            "transparent-kill", "--transparent", spares=self._spares, KEEPSTEP_FAULTS=faults
        ) as killed:
            recovered = _result(killed)
        yield gpu_results.transparent_recovery(killed.incidents(), protected, recovered)

    def _begin(self, stage: str, activity: str) -> None:
        self._stage = stage
        self._progress(f"{stage}: {activity}")

    def _launch(self, name: str, *arguments: str, spares: int = 0, **environment: str) -> LaunchedJob:
        run_dir = self._folder / name
        return LaunchedJob(
            WORKLOAD,
            [str(run_dir), "--state-mb", str(self._state_mb), *arguments],
            module=True,
            ranks=self._ranks,
            spares=spares,
            run_dir=run_dir,
            environment={"CUBLAS_WORKSPACE_CONFIG": ":4096:8", **environment},
        )

    def _trial(self, job: LaunchedJob, name: str, rank: int) -> gpu_results.RecoveryTrial:
        if self._spares:
            self._begin("spare", "waiting until it is ready")
            _wait(job, lambda: "warm" in job.spares().values(), "a ready spare")
        self._begin(name, f"rank {rank}")
        first, before, known = _committed(job), _workers(job), len(job.incidents())
        if name == "migration":
            move = {"rank": rank, "reason": "GPU test", "by": "keepstep doctor"}
            request(find_run(str(job.run_dir), None), "/api/moves", move)
        else:
            (job.run_dir / f"{name}-{rank}").touch()
        _wait(job, lambda: _workers(job)[rank] != before[rank], f"a replacement of rank {rank}")
        _wait(job, lambda: all(one["state"] == "closed" for one in job.incidents()), "a complete recovery")
        _wait_for_steps(job)
        return gpu_results.RecoveryTrial(
            name=name,
            rank=rank,
            replaced=frozenset(one for one, worker in _workers(job).items() if worker != before[one]),
            incidents=job.incidents()[known:],
            steps=range(first, _committed(job)),
        )


def _workers(job: LaunchedJob) -> dict[int, int]:
    job.reader.poll()
    return {rank: lines[-1].worker for rank, lines in job.reader.reports.lines.items()}


def _committed(job: LaunchedJob) -> int:
    """Return the number of steps that all ranks have committed. A rank's newest step may be retried."""
    job.reader.poll()
    return min(line.step if line else 0 for line in map(job.newest, range(job.ranks)))


def _wait(job: LaunchedJob, condition: Callable[[], bool], what: str) -> None:
    job.wait_until(condition, timeout_s=TIMEOUT_S, what=what, poll_s=POLL_S)


def _wait_for_steps(job: LaunchedJob) -> None:
    target = _committed(job) + STEPS_BETWEEN
    _wait(job, lambda: _committed(job) >= target, f"step {target}")


def _result(job: LaunchedJob) -> gpu_results.RunResult:
    while job.exit_code is None:
        job.wait_until(
            lambda: bool(job.reader.poll()) or job.exit_code is not None,
            timeout_s=TIMEOUT_S,
            what="progress",
            poll_s=POLL_S,
            ended_is_failure=False,
        )
    job.reader.poll()
    if job.exit_code:
        errors = re.findall(r"\w+Error: .+", job.console_path.read_text(errors="replace"))
        raise JobFailed(f"exit code {job.exit_code}: {errors[0] if errors else job.last_output()}")
    return gpu_results.RunResult(**json.loads((job.run_dir / "result.json").read_text()))
