"""Exit codes when a rank dies after the last step, when training is complete but the script is not."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integration.jobs import run_job

# The victim kills itself after the loop, while the other rank is still busy or has already exited.
SCRIPT = """
import os, signal, sys, time, torch, keepstep
victim, others_stay_s, own_s = int(sys.argv[1]), float(sys.argv[2]), float(sys.argv[3])
run = keepstep.init()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
run.protect(model=model, optimizer=optimizer)
for step in run.steps(until=6):
    with step:
        model(torch.ones(2, 4)).sum().backward(); optimizer.step(); optimizer.zero_grad()
if run.rank == victim:
    time.sleep(own_s)
    os.kill(os.getpid(), signal.SIGKILL)
time.sleep(others_stay_s)
"""


@pytest.mark.integration
@pytest.mark.timeout(200)
@pytest.mark.parametrize(
    ("victim", "others_stay_s", "own_s"),
    [
        pytest.param(1, 3.0, 0.0, id="peer still running"),
        pytest.param(0, 0.0, 2.0, id="peer already exited"),
    ],
)
def test_death_after_the_loop_is_reported_and_fails_the_job(
    tmp_path: Path, victim: int, others_stay_s: float, own_s: float
) -> None:
    script = tmp_path / "script.py"
    script.write_text(SCRIPT)
    job = run_job(
        tmp_path / "run", [str(script), str(victim), str(others_stay_s), str(own_s)], ranks=2, spares=1
    )
    assert job.status == 137, job.output
    assert "training is complete, all 6 steps are committed on every rank, but " in job.output
    assert (
        f"rank {victim} (worker {job.ledger('generation')[0]['ranks'][victim]}) was killed by SIGKILL in the code after the training loop"
        in job.output
    )
    assert "run.finish()" in job.output
    assert [body["resolution"] for body in job.ledger("incident_closed")] == ["after_training"] * bool(
        others_stay_s
    )


EARLY = """
import os, pathlib, signal, sys, torch, keepstep
from keepstep.errors import UsageError
from keepstep.wire.memory.shared_memory import WorkerSegment
run = keepstep.init()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
seen = {"last": -1}
run.protect(model=model, optimizer=optimizer, seen=seen)
def print_phase(work):
    print(work, "in phase", WorkerSegment.open(os.environ["KEEPSTEP_PAGE"]).phase.name, flush=True)
run.on_promote(lambda rank: print_phase("promoted"))
for step in run.steps(until=1000):
    with step:
        model(torch.ones(2, 4)).sum().backward()
        seen["last"] = step.number
        optimizer.step(); optimizer.zero_grad()
    if step.number == 6:
        break
def save():
    mark = pathlib.Path(sys.argv[1])
    if not mark.exists():
        mark.touch()
        os.kill(os.getpid(), signal.SIGKILL)
    print_phase("saving")
    try:
        torch.distributed.barrier()  # the other rank would never answer
    except UsageError as error:
        print("rejected:", error, flush=True)
    print("saved after step", seen["last"], flush=True)
run.finish(save)
"""


@pytest.mark.integration
def test_break_ends_the_loop_cleanly_and_finish_is_protected(tmp_path: Path) -> None:
    """Rank 0 dies in run.finish(). Its replacement runs the callback without running an extra step."""
    script = tmp_path / "script.py"
    script.write_text(EARLY)
    job = run_job(tmp_path / "run", [str(script), str(tmp_path / "mark")], ranks=2, spares=1)
    assert job.status == 0, job.output + job.worker_log()
    assert job.output.count("saved after step 6") == 1
    # The hang detector relies on these phases: in them a rank may be slow while the others wait.
    assert "promoted in phase BETWEEN" in job.output and "saving in phase ASIDE" in job.output, job.output
    assert job.output.count("rejected: barrier inside run.finish(): only rank 0 runs that function") == 1, (
        job.output
    )
    assert {rank: final.step for rank, final in job.reports.finals.items()} == {0: 7, 1: 7}
    assert len({final.digest for final in job.reports.finals.values()}) == 1
