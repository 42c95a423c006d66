"""The newest torchtitan's recipes survive a kill, a lost node and a stop, with torchrun's weights and logs."""

from __future__ import annotations

import dataclasses
import json
import re
import signal
import sys
from collections import Counter
from pathlib import Path

import pytest

from keepstep.worker.process.torch_internals import RELEASE
from tests.cuda.libraries import needs_library
from tests.cuda.stub.build import prepend
from tests.stacks.test_torchtitan import inputs
from tests.support.trackers import event_file_points
from tests.transparent.harness import (
    Call,
    JobDescription,
    Kill,
    Outcome,
    Stop,
    assert_continues,
    run_baseline,
    run_protected,
)
from tests.transparent.harness.checks import recovery_faults
from tests.transparent.harness.commands import command
from tests.transparent.harness.drills import Drills, drill_results

PACKAGES = Path(sys.prefix).with_name("titan") / "site-packages"
pytestmark = [
    pytest.mark.extended,
    pytest.mark.timeout(1800),
    needs_library("torchtitan and PyTorch 2.16", (PACKAGES / "torchtitan").exists() and RELEASE >= (2, 16)),
]

PRELOAD = (
    *("datasets", "grain.python", "renderers", "torch._inductor.compile_fx", "torch.utils.tensorboard"),
    *("torch.distributed.checkpoint", "torch.distributed.pipelining"),
)
STEPS = 44  # as in the recipes


class ModuleJob(JobDescription):
    @property
    def command(self) -> list[str]:
        return ["-m", str(self.script), *self.arguments]


@pytest.fixture(autouse=True)
def packages(baselines: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert (PACKAGES / "torchtitan").exists(), f"{PACKAGES} has no torchtitan: run `make titan`"
    monkeypatch.setenv("PYTHONPATH", prepend("PYTHONPATH", PACKAGES))
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")  # preloaded modules read it
    monkeypatch.syspath_prepend(PACKAGES)


def titan(recipe: str, folder: Path) -> JobDescription:
    files = inputs()
    files["tests/assets/c4_test/data.json"] = files.pop("texts/train.json")
    return ModuleJob(
        "torchtitan.train",
        ["--module", "tests.cuda.scripts.titan_recipes", "--config", recipe],
        nodes=2,
        preload=PRELOAD,
        environment={"TORCHDYNAMO_DISABLE": "1"},  # the stub cannot run Triton's kernels
        inputs=files,
        volatile=["*/.metadata"],  # it has a random id
        ignored=["outputs/tb/*", "outputs/structured_logs/*"],  # their names and lines have times
        checkpoints=folder / "checkpoints",
        timeout_s=900,
    )


def consoles(*runs: Outcome) -> str:
    return "".join(path.read_text() for run in runs for path in run.folder.glob("*.txt"))


def printed_steps(output: str) -> set[tuple[str, ...]]:
    return set(re.findall(r"step: +(\d+) .*?loss: +(\S+) .*?grad_norm: +(\S+)", output))


def last_steps_of_lost_nodes(run: Outcome) -> set[tuple[str, ...]]:
    """Return the last step in the log of each worker whose agent was killed, and so may not have shown it."""
    workers = [worker for sent in run.kills if sent.kill.node for worker in sent.workers]
    logs = [path for worker in workers for path in run.folder.glob(f"*/logs/worker-{worker}.stdout")]
    return {max(printed_steps(path.read_text()), key=lambda line: int(line[0])) for path in logs}


def loss_curve(run: Outcome) -> list[tuple[int, float]]:
    (path,) = run.outputs.glob("outputs/tb/*/*")
    return event_file_points(path, "loss_metrics/global_avg_loss")


def structured_log(run: Outcome, rank: int) -> Counter[tuple[int, str, str | None]]:
    """Count the records of a rank's only file, by step and kind."""
    (path,) = run.outputs.glob(f"outputs/structured_logs/*rank_{rank}.*")
    records = map(json.loads, path.read_text().splitlines())
    return Counter(
        (record.get("step", 0), record["log_type_name"], record["event_name"]) for record in records
    )


def assert_logs_are_complete(baseline: Outcome, first: Outcome, resumed: Outcome) -> None:
    steps = printed_steps(consoles(baseline))
    assert len(steps) == len(loss_curve(baseline)) == STEPS
    assert printed_steps(consoles(first, resumed)) | last_steps_of_lost_nodes(first) == steps
    assert loss_curve(resumed) == loss_curve(baseline)
    # A thread writes the structured log, so it shows both attempts at the code between two commit points.
    restored = [incident["target"] for incident in first.incidents + resumed.incidents]
    repeated = {step + offset for step in restored for offset in (0, 1)}
    for rank in range(baseline.job.ranks):
        expected = structured_log(baseline, rank)
        actual = structured_log(resumed, rank)
        assert not expected - actual
        assert {step for step, *_ in actual - expected} <= repeated, actual - expected


def assert_protected_except_for_the_lost_mirror(run: Outcome) -> None:
    """The killed node has rank 1's mirror. Rank 1 reports that gap if it reaches a commit point before the recovery."""
    reasons = re.findall(r"protection off(.*)", run.console)
    assert all(re.search(r"rank 1: .*no mirror does", reason) for reason in reasons), run.describe()
    gaps = run.console.count("error: protection off")
    assert gaps == run.console.count("protection is on again") <= 1, run.describe()
    assert "protection off" not in run.console.partition("incident 1 resolved")[0], run.describe()
    assert "protection off" not in run.console.partition("incident 2 resolved")[2], run.describe()


def check_faults(folder: Path, job: JobDescription, *after_resume: Call) -> tuple[Outcome, Outcome]:
    """Compare the job with its baseline after drills and all faults. Returns its runs before and after the stop."""
    baseline = run_baseline(folder / "baseline", job)
    stop = Stop(31, number=signal.SIGTERM, launcher_only=True)
    # The first kill is near torchtitan's own save, and the second follows the new capture.
    plan = [Drills(step=6), Kill(19), Kill(25, ranks=(0,), node=True), stop]
    first = run_protected(folder / "first", job, plan)
    assert not first.pending and not list(recovery_faults(first)), first.describe()
    resumed = run_protected(folder / "resumed", dataclasses.replace(job, spares=0), after_resume, after=first)
    assert_continues(baseline, first, resumed)
    assert resumed.announcements[0].step > stop.step
    assert_protected_except_for_the_lost_mirror(first)
    assert "protection off" not in resumed.console, resumed.describe()
    for run in (first, resumed):
        assert not any(incident.get("inexact_reason") for incident in run.incidents), run.describe()
    assert_logs_are_complete(baseline, first, resumed)
    return first, resumed


def test_llama_with_graphs_continues_exactly(tmp_path: Path) -> None:
    job = dataclasses.replace(titan("llama", tmp_path), unverified="CUDA graph")
    rehearsal = dataclasses.replace(command("rehearse"), step=35, pace_s=5.0)
    first, resumed = check_faults(tmp_path, job, rehearsal)
    assert {note["result"] for note in drill_results(first.run_dir)} == {"restore_only"}
    assert consoles(first).count("Recorded CUDA graph") == 1 + len(first.kills)
    (incident,) = resumed.incidents
    assert incident["comparison"]["result"] == "equal"
    assert incident["comparison"]["batch_ranks"] == incident["comparison"]["gradient_ranks"] == job.ranks


def test_gpt_oss_with_expert_parallelism_continues_exactly(tmp_path: Path) -> None:
    first, _ = check_faults(tmp_path, titan("gpt_oss", tmp_path))
    assert {note["result"] for note in drill_results(first.run_dir)} == {"passed"}
    assert [incident["bit_exact"] for incident in first.incidents] == [True, True]


@pytest.mark.parametrize(
    ("recipe", "unverified"),
    [
        ("tensor_and_fsdp", "CUDA graph"),
        ("pipeline_and_context", "CUDA graph"),
        ("interleaved_pipeline_and_tensor", None),
    ],
)
def test_parallel_llama_survives_a_kill_and_a_resume(
    tmp_path: Path, recipe: str, unverified: str | None
) -> None:
    job = dataclasses.replace(titan(recipe, tmp_path), ranks=4, nodes=1, unverified=unverified)
    baseline = run_baseline(tmp_path / "baseline", job)
    stop = Stop(20, number=signal.SIGTERM, launcher_only=True)
    first = run_protected(tmp_path / "first", job, [Drills(step=3), Kill(18, ranks=(3,)), stop])
    assert not first.pending and not list(recovery_faults(first)), first.describe()
    resumed = run_protected(tmp_path / "resumed", dataclasses.replace(job, spares=0), [], after=first)
    assert_continues(baseline, first, resumed)
    assert resumed.announcements[0].step > stop.step
    assert "protection off" not in first.console + resumed.console, first.describe()
    assert {note["result"] for note in drill_results(first.run_dir)} == {
        "restore_only" if unverified else "passed"
    }
    assert loss_curve(resumed) == loss_curve(baseline)
