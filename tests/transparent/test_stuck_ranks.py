"""Jobs that would wait forever end as under torchrun, and those that only wait for long do not."""

from __future__ import annotations

import os
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest

from keepstep.tools.local_job import workers_of
from tests.support.job import KEEPSTEP, Job
from tests.transparent.harness import JobDescription, Outcome, run_protected
from tests.transparent.harness.servers import prefork_socket

pytestmark = [pytest.mark.integration, pytest.mark.timeout(400)]

FAILING = {
    "exception": ("mismatched collectives", "ValueError: bad sample", "Stack of rank 0", "Stack of rank 1"),
    "barrier": ("rank 0 called barrier", "in before_update"),
    "receives": ("the ranks are deadlocked", "in before_forward"),
    "loop": (
        "timeout has expired in rank 1",
        "in spin",
        "Timed out after 2 s in allreduce",
        "rank 0 hung at step 5",
    ),
    "late-loop": ("did not reach optimizer.step()", "Timed out"),
    "unprotected-hang": ("Timed out",),
    "new-group": ("Timed out after 2 s in new_group()",),
}
SURVIVING = {"hang": ["suspicion"], "slow-death": ["death"], "evaluation": []}  # with their incidents' causes


def test_only_jobs_that_cannot_continue_are_ended(tmp_path_factory: pytest.TempPathFactory) -> None:
    prefork_socket(())
    jobs = {
        case: JobDescription("stuck.py", [case], spares=0, options=("--max-restarts", "0"), timeout_s=200.0)
        for case in FAILING
    }
    jobs |= {case: JobDescription("stuck.py", [case], spares=0, timeout_s=200.0) for case in SURVIVING}
    with ThreadPoolExecutor(len(jobs)) as pool:  # they mostly wait
        futures = {
            case: pool.submit(run_protected, tmp_path_factory.mktemp(case), job) for case, job in jobs.items()
        }
    faults = [fault for case, future in futures.items() if (fault := _fault(case, future.result()))]
    assert not faults, "\n".join(faults)


def test_script_that_catches_a_timeout_trains_on(tmp_path: Path) -> None:
    outcome = run_protected(tmp_path, JobDescription("stuck.py", ["caught"]))
    assert outcome.exit_code == 0 and (outcome.outputs / "caught").exists(), outcome.describe()
    assert not outcome.incidents, outcome.describe()


def test_a_suspension_does_not_count_towards_the_timeout_of_a_collective(tmp_path: Path) -> None:
    job = Job(tmp_path / "run", tmp_path / "console.txt", 180)
    script = Path(__file__).parent / "scripts" / "stuck.py"
    options = ("--nproc-per-node", "2", "--spares", "0", "--log-dir", str(job.run_dir))
    job.launch([*KEEPSTEP, "run", *options, str(script), "suspension"], os.environ, cwd=tmp_path)
    try:
        job.until(lambda: len(list(tmp_path.glob("waiting-*"))) == 2, "the ranks to wait")
        time.sleep(1)
        processes = [psutil.Process(job.process.pid), *workers_of(job.run_dir).values()]
        for process in processes:
            process.suspend()
        time.sleep(16)
        for process in reversed(processes):
            process.resume()
        time.sleep(2)
        (tmp_path / "resumed").touch()
        assert job.exit_codes() == [0] and not job.ledger("incident"), job.output
    finally:
        job.process.kill()
        job.process.wait()


def _fault(case: str, outcome: Outcome) -> str:
    console = " ".join(outcome.console.split())
    missing = [text for text in FAILING.get(case, ()) if text not in console]
    causes = [incident["cause"] for incident in outcome.incidents]
    expected = (1, []) if case in FAILING else (0, SURVIVING[case])
    if missing or (outcome.exit_code, causes) != expected or "terminate called" in console:
        return (
            f"{case}: exit code {outcome.exit_code}, incidents {causes}, no {missing}\n{outcome.describe()}"
        )
    return ""
