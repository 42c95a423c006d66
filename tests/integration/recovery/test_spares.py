"""Spares replay setup collectives, warm up without side effects, and can change rank."""

from __future__ import annotations

from pathlib import Path

from tests.integration.jobs import FinishedJob, run_job

SCRIPT = """
import os, pathlib, random, sys, time
import torch, torch.distributed as dist, keepstep
from torch import nn

folder = pathlib.Path(sys.argv[1])
symmetric = "symmetric" in sys.argv

def changed(old, new):
    print(f"hook: {old} became {new}", flush=True)

assert "RANK" in os.environ
run = keepstep.init(symmetric=symmetric, on_rank_change=changed)
identity = [f"run-{random.SystemRandom().random()}" if run.rank == 0 else None]
dist.broadcast_object_list(identity, src=0)
shapes = [None] * run.world_size
dist.all_gather_object(shapes, {"rank": run.rank, "secret": run.rank * 11})
vocabulary = [random.Random(1).randbytes(3_000_000) if run.rank == 0 else None]
dist.broadcast_object_list(vocabulary, src=0)
mean = torch.tensor(run.rank * 10.0)  # of this rank's share of the data
dist.all_reduce(mean)
pair = dist.new_group([0, 1], backend="gloo")
model = nn.parallel.DistributedDataParallel(nn.Linear(8, 8))
optimizer = torch.optim.AdamW(model.parameters())
late = {"count": 0}
run.protect(model=model, optimizer=optimizer, per_rank={"late": late} if "late" in sys.argv else None)
for step in run.steps(until=14):
    with step:
        word = ["from rank 0" if run.rank == 0 else None]
        dist.broadcast_object_list(word, src=0)
        total = torch.ones(1)
        if run.rank in (0, 1):
            dist.all_reduce(total, group=pair)
        if not run.live:
            print(f"not live as rank {run.rank}", flush=True)
        else:
            with (folder / "trace").open("a") as trace:
                trace.write(f"{os.environ['KEEPSTEP_WORKER']} {run.rank} {step.number}\\n")
        model(torch.ones(4, 8)).square().mean().backward()
        run.report(loss=float(total))
        optimizer.step()
        optimizer.zero_grad()
        late["count"] += 1
print(f"rank {run.rank} of worker {os.environ['KEEPSTEP_WORKER']} knows {identity[0]} {len(vocabulary[0])} {mean.item()} {sorted(s['secret'] for s in shapes)}", flush=True)
"""


def setup_values(run_dir: Path) -> dict[int, str]:
    """Return the values from setup collectives that each rank printed at exit."""
    found = {}
    for path in (run_dir / "logs").glob("*.stdout"):
        for line in path.read_text().splitlines():
            if line.startswith("rank "):
                found[int(line.split()[1])] = line.split("knows ")[1]
    return found


def logs_of(job: FinishedJob) -> list[Path]:
    return sorted((job.run_dir / "logs").glob("*.stderr"))


def test_warm_replacement_replays_setup_collectives(tmp_path: Path) -> None:
    """This includes the replacement of rank 0, the broadcast source, which first draws a different identity."""
    script = tmp_path / "script.py"
    script.write_text(SCRIPT)
    faults = ["rank=1,step=7,at=backward", "rank=0,step=10,at=backward"]
    job = run_job(tmp_path / "run", [str(script), str(tmp_path), "late"], ranks=3, spares=2, faults=faults)
    assert job.status == 0, job.output + job.worker_log()
    for rank, members in enumerate((2.0, 2.0, 1.0)):  # the subgroup keeps working with the replacement
        assert {line.values["loss"] for line in job.reports.counted(rank).values()} == {members}
    rank_logs = logs_of(job)[:5]  # the next spare may have been started by then
    assert [path.read_text().count("own state changes between") for path in rank_logs] == [1, 1, 1, 1, 1]
    known = setup_values(tmp_path / "run")
    assert set(known) == {0, 1, 2}
    assert len(set(known.values())) == 1
    assert known[0].endswith(" 3000000 30.0 [0, 11, 22]")


def test_hot_spare_changes_rank_and_warms_up_without_side_effects(
    tmp_path: Path,
) -> None:
    script = tmp_path / "script.py"
    alike = SCRIPT.replace("[0, 1]", "[0, 1, 2]").replace("(0, 1)", "(0, 1, 2)")
    script.write_text(
        alike.replace("        optimizer.step()", "        time.sleep(0.4)\n        optimizer.step()")
    )
    fault = "rank=0,step=11,at=backward"
    arguments = [str(script), str(tmp_path), "symmetric"]
    job = run_job(tmp_path / "run", arguments, ranks=3, spares=1, faults=[fault])
    assert job.status == 0, job.output + job.worker_log()
    hooks = [
        line
        for path in (tmp_path / "run" / "logs").glob("*.stdout")
        for line in path.read_text().splitlines()
        if line.startswith("hook:")
    ]
    assert len(hooks) == 1, job.output
    assert hooks[0].endswith("became 0")
    logs = [path.read_text() for path in (tmp_path / "run" / "logs").glob("*.stdout")]
    warm_up_lines = {line for log in logs for line in log.splitlines() if line.startswith("not live as")}
    assert warm_up_lines and "not live as rank 0" not in warm_up_lines
    assert "not live as" not in job.output, "warm-up output must stay in the spare's log"
    traces = [line.split() for line in (tmp_path / "trace").read_text().splitlines()]
    spare = str(job.reports.counted(0)[13].worker)
    assert {rank for worker, rank, _ in traces if worker == spare} == {"0"}
    assert min(int(step) for worker, _, step in traces if worker == spare) == 11
    assert all(report.values["loss"] == 3.0 for report in job.reports.counted(0).values())


def test_hot_spare_with_mismatched_groups_is_replaced_by_a_fresh_worker(
    tmp_path: Path,
) -> None:
    """Only rank 0 of the two has its own group, and a spare never warms up as rank 0."""
    script = tmp_path / "script.py"
    unlike = SCRIPT.replace("[0, 1]", "[0]").replace("(0, 1)", "(0,)")
    script.write_text(
        unlike.replace("        optimizer.step()", "        time.sleep(0.4)\n        optimizer.step()")
    )
    arguments = [str(script), str(tmp_path), "symmetric"]
    job = run_job(tmp_path / "run", arguments, ranks=2, spares=1, faults=["rank=0,step=11,at=backward"])
    assert job.status == 0, job.output + job.worker_log()
    assert "needs the same groups on every rank" in job.worker_log()


CRASHES = """
import ctypes, sqlite3, sys, time
import torch, keepstep

def seen(text):
    ledger = sqlite3.connect(f"file:{sys.argv[1]}?mode=ro", uri=True)
    return ledger.execute("select 1 from entries where instr(body, ?)", (text,)).fetchall()

run = keepstep.init(symmetric=True)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
run.protect(model=model, optimizer=optimizer)
for step in run.steps(until=12):
    if run.rank == 1 and not run.live:
        raise ValueError("rank 1 cannot warm up")
    with step:
        until_s = time.monotonic() + 60
        while step.number == 6 and not seen("spares stay warm") and time.monotonic() < until_s:
            time.sleep(0.01)
        if step.number == 6 and run.rank == 0:
            ctypes.string_at(0)
        model(torch.ones(2, 4)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
"""


def test_failed_warm_up_keeps_spares_warm_and_a_repeated_crash_ends_the_job(
    tmp_path: Path,
) -> None:
    script = tmp_path / "script.py"
    script.write_text(CRASHES)
    job = run_job(tmp_path / "run", [str(script), str(tmp_path / "run" / "ledger.sqlite")], ranks=2, spares=1)
    assert job.status == 139, job.output + job.worker_log()
    assert job.worker_log().count("ValueError: rank 1 cannot warm up") == 3
    assert job.output.count("from now on spares stay warm") == 1
    assert "the same failure occurred 3 times at this step, so the script is the likely cause" in job.output
    assert [generation["ranks"][1] for generation in job.ledger("generation")] == [1, 1, 1]
    # The job prints the crash's traceback, although no exception was raised.
    assert job.output.count("Fatal Python error: Segmentation fault") == 3
    line = 1 + CRASHES.splitlines().index("            ctypes.string_at(0)")
    assert job.output.count(f'script.py", line {line} in <module>') == 3


def test_script_that_never_reaches_its_loop_gets_a_warning(tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.write_text("import keepstep\nrun = keepstep.init()\n")
    job = run_job(tmp_path / "run", [str(script)], ranks=2)
    assert "run.steps" in job.output, job.output
    assert job.status == 0


def test_import_error_ends_the_job_with_its_traceback(tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.write_text("import keepstep, no_such_module\nkeepstep.init()\n")
    job = run_job(tmp_path / "run", [str(script)], ranks=2, spares=1)
    assert job.status == 1, job.output
    assert "No module named 'no_such_module'" in job.output
    assert job.output.count("before it reached keepstep.init()") == 1


def test_spare_that_fails_its_self_test_is_replaced_on_another_slot(
    tmp_path: Path,
) -> None:
    arguments = ("--parallel", "ddp", "--epochs", "9", "--until", "60", "--symmetric", "--step-s", "0.1")
    job = run_job(
        tmp_path / "run",
        arguments,
        ranks=2,
        spares=1,
        faults=["slot=2,check=bad,since=2", "slot=3,check=bad", "rank=1,step=50,at=backward"],
        options=("--slots", "5", "--spare-check", "1"),
    )
    assert job.status == 0, job.output + job.worker_log()
    assert "spare worker 2 (slot 2 of node0) failed its self-test and will not be used" in job.output
    notes = [note for note in job.ledger("note") if note.get("about") in ("worker", "spare_check")]
    assert [(note["about"], note["slot"]) for note in notes[3:5]] == [("spare_check", 2), ("worker", 3)]
    newest = job.ledger("generation")[-1]
    assert newest["ranks"][0] == 0
    assert newest["ranks"][1] > 2, "the failed spare must never run a rank"
    # The next spare fails its first self-test before it becomes ready, so a third slot is used.
    assert (
        "spare worker 3 (slot 3 of node0) failed its self-test and will not be used: injected fault"
        in job.output
    )
    assert [(note["about"], note["slot"]) for note in notes[5:7]] == [("spare_check", 3), ("worker", 4)]
    assert [generation["ranks"] for generation in job.ledger("generation")] == [[0, 1], [0, 4]]
    unfit = (tmp_path / "run" / "logs" / "worker-3.stderr").read_text()
    assert "cannot run a rank: injected fault: slot=3,check=bad" in unfit
