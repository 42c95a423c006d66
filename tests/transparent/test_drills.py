"""Every example and every script of these tests passes several drills in a row."""

from __future__ import annotations

import dataclasses

import pytest

from tests.support.trackers import WANDB_OFFLINE
from tests.transparent.harness import Job, run_protected
from tests.transparent.harness.drills import BACK_TO_BACK, Drills, drill_results
from tests.transparent.harness.job import SCRIPTS
from tests.transparent.test_data import STREAM_INPUTS
from tests.transparent.test_examples import EXAMPLES, tiny_model  # noqa: F401
from tests.transparent.test_files import OWN_FILES
from tests.transparent.test_libraries import LIBRARIES, LIGHTNING

COUNT = 3
TOO_SHORT_FOR_A_THIRD = ("lightning_sharded.py", "trl_grpo.py", "trl_sft.py")
MIRROR = ("--redundancy", "mirror")
JOBS = [
    Job(EXAMPLES / "plain.py"),
    Job(EXAMPLES / "lightning_trainer.py", preload=LIGHTNING),
    Job(EXAMPLES / "hf_trainer.py", preload=LIBRARIES),
    Job("accelerate_loop.py", preload=LIBRARIES),
    Job("appending.py"),
    Job("epochs.py", ["--workers", "2"]),
    Job("gan.py"),
    Job("hf_trainer.py", ["--peft", "--workers"], preload=LIBRARIES),
    Job("late_settings.py", options=MIRROR),
    Job("lightning_fabric.py", preload=LIGHTNING),
    Job("lightning_sharded.py", preload=LIGHTNING, options=MIRROR),
    Job("lightning_trainer.py", ["--workers"], preload=LIGHTNING),
    Job("mesh_only.py", options=MIRROR),
    Job("nano.py"),
    OWN_FILES,
    Job("phases.py"),
    Job("preempted.py", ["zero"], options=MIRROR),
    Job("resources.py", ["fsdp", "30", "512"], options=MIRROR),
    Job("saving.py", options=MIRROR),
    Job("several_optimizers.py"),
    Job("sharded.py", ["hsdp", "20"], ranks=4),
    Job("shared_setup.py", ["40", "8"]),
    Job("small.py"),
    Job("sparse_embeddings.py", ["replicated"]),
    Job("streams.py", inputs=STREAM_INPUTS, preload=LIBRARIES),
    Job("tracked.py", ["plain"], environment=WANDB_OFFLINE),
    Job("tries_to_resume.py"),
    Job("rotating.py"),
    Job("trl_grpo.py", preload=LIBRARIES),
    Job("trl_sft.py", preload=LIBRARIES),
    Job("unreplicated.py", ["pipeline", "20"], ranks=4, options=MIRROR),
    Job("weight_writes.py"),
]
NOT_DRILLED_HERE = {
    "collectives.py": "sends clocks and random ids on purpose",
    "corrupted.py": "corrupts a weight on purpose",
    "drill_results.py": "fails its drills on purpose",
    "example-gpt.py": "a plain DDP loop like the other examples; the demo's tests kill it",
    "hidden_state.py": "drilled in test_heap.py",
    "imports_init.py": "uses model-aware mode",
    "library_state.py": "drilled in test_verification.py",
    "marks.py": "a module",
    "plots.py": "drilled in test_plots.py",
    "rank_changes.py": "drilled in test_rank_changes.py",
    "representations.py": "drilled in test_verification.py",
    "stuck.py": "hangs on purpose",
    "tiny_lm.py": "a module",
    "uneven.py": "unprotected on purpose",
}


def name_of(job: Job) -> str:
    path = SCRIPTS / job.script
    return path.name if path.parent == SCRIPTS else f"example-{path.name}"


def test_every_script_is_drilled_or_has_a_reason_not_to_be():
    scripts = {name_of(Job(path)) for folder in (SCRIPTS, EXAMPLES) for path in folder.glob("*.py")}
    assert scripts == {*map(name_of, JOBS), *NOT_DRILLED_HERE}


@pytest.mark.parametrize("job", JOBS, ids=name_of)
def test_script_passes_drills_in_a_row(tmp_path, request, job):
    if job.script == EXAMPLES / "hf_trainer.py":
        folder = request.getfixturevalue("tiny_model")
        job = dataclasses.replace(job, arguments=["--model", str(folder), "--text", str(folder / "text")])
    folders = dict.fromkeys(("HOME", "HF_HOME", "WANDB_CACHE_DIR", "WANDB_CONFIG_DIR"), str(tmp_path))
    environment = {**folders, **job.environment}
    job = dataclasses.replace(job, options=(*job.options, *BACK_TO_BACK), environment=environment)
    count = COUNT - (job.script in TOO_SHORT_FOR_A_THIRD)
    outcome = run_protected(tmp_path / "job", job, [Drills(count=count, stop=True)])

    results = [note.get("detail", note["result"]) for note in drill_results(outcome.run_dir)]
    assert len(results) >= count and set(results) == {"passed"}, outcome.describe()
