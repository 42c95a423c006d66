"""Every example and every script of these tests is drilled: here, several times in a row."""

from __future__ import annotations

import dataclasses

import pytest

from tests.support.trackers import WANDB_OFFLINE
from tests.transparent.harness import JobDescription, run_protected
from tests.transparent.harness.drills import BACK_TO_BACK, Drills, drill_results
from tests.transparent.harness.job import SCRIPTS
from tests.transparent.test_data import STREAM_INPUTS
from tests.transparent.test_examples import EXAMPLES
from tests.transparent.test_files import OWN_FILES
from tests.transparent.test_libraries import LIBRARIES, LIGHTNING

COUNT = 3
MIRROR = ("--redundancy", "mirror")
JOBS = [
    JobDescription("appending.py"),
    JobDescription("environment_copy.py"),
    JobDescription("epochs.py", ["--workers", "2"]),
    JobDescription("gan.py"),
    JobDescription("garbage.py", environment={"MPLBACKEND": "Agg"}),
    JobDescription("hf_trainer.py", ["--peft", "--workers"], preload=LIBRARIES),
    JobDescription("late_preparation.py"),
    JobDescription("late_settings.py", options=MIRROR),
    JobDescription("lightning_trainer.py", ["--workers"], preload=LIGHTNING),
    JobDescription("mesh_only.py", options=MIRROR),
    JobDescription("months.py", ["ddp", "--steps", "40"]),
    JobDescription("nan_gradients.py", ["ddp", "scaler", "long"], options=("--on-nan", "retry")),
    JobDescription("nano.py"),
    OWN_FILES,
    JobDescription("phases.py"),
    JobDescription("preempted.py", ["zero"], options=MIRROR),
    JobDescription("resources.py", ["fsdp", "30", "512"], options=MIRROR),
    JobDescription("run_directory.py"),
    JobDescription("saving.py", options=MIRROR),
    JobDescription("several_optimizers.py"),
    JobDescription("sharded.py", ["hsdp", "20"], ranks=4),
    JobDescription("small.py"),
    JobDescription("sparse_embeddings.py", ["replicated"]),
    JobDescription("straggler.py", ["fsdp", "40", "cpu"], options=MIRROR),
    JobDescription("streams.py", inputs=STREAM_INPUTS, preload=LIBRARIES),
    JobDescription("tracked.py", ["plain"], environment=WANDB_OFFLINE),
    JobDescription("tries_to_resume.py"),
    JobDescription("rotating.py"),
    JobDescription("unreplicated.py", ["pipeline", "20"], ranks=4, options=MIRROR),
    JobDescription("weight_writes.py"),
]
NOT_DRILLED_HERE = {
    "accelerate_loop.py": "drilled in test_libraries.py",
    "arrow_readers.py": "drilled in test_data.py",
    "averages.py": "only saves weights for an export",
    "cached.py": "drilled in test_caches.py",
    "changing.py": "has the loops of epochs.py and of the two trainers, for resumes",
    "clearing_gradients.py": "stalls on purpose, for an emergency save",
    "clock_readings.py": "reads clocks on purpose",
    "collectives.py": "sends clocks and random ids on purpose",
    "corrupted.py": "corrupts a weight on purpose",
    "dated_checkpoints.py": "drilled in test_rotation.py",
    "marked_decay.py": "drilled in test_rotation.py",
    "prefetching.py": "drilled in test_prefetchers.py",
    "rehearsed.py": "has the loop of nan_gradients.py, and hides state on purpose",
    "resumes_itself.py": "is unprotected on purpose",
    "debugged.py": "waits for input on purpose",
    "descriptors.py": "drilled in test_descriptors.py",
    "drill_costs.py": "drilled in test_drill_costs.py",
    "drill_results.py": "fails its drills on purpose",
    "unrecoverable.py": "hides state on purpose",
    "early_engine.py": "unprotected on purpose",
    "example-gpt.py": "a plain DDP loop like the other examples; the demo's tests kill it",
    "example-hf_trainer.py": "drilled in test_examples.py",
    "example-lightning_trainer.py": "drilled in test_examples.py",
    "example-plain.py": "drilled in test_examples.py",
    "buffered.py": "drilled in test_buffers.py",
    "helper_threads.py": "drilled in test_heap.py",
    "hidden_state.py": "drilled in test_heap.py",
    "imports_first.py": "drilled in test_forked_spares.py",
    "imports_init.py": "uses model-aware mode",
    "large_shards.py": "has no memory for a drill on purpose",
    "launched.py": "drilled in test_launchers.py",
    "library_state.py": "drilled in test_verification.py",
    "lightning_fabric.py": "drilled in test_libraries.py",
    "lightning_sharded.py": "drilled in test_libraries.py",
    "long_log.py": "drilled in test_long_logs.py",
    "llama_plan.py": "drilled in test_tensor_parallel.py",
    "held_data.py": "drilled in test_long_runs.py",
    "long_run.py": "drilled in test_long_runs.py",
    "long_segments.py": "drilled in test_long_segments.py",
    "loses_protection.py": "unprotected on purpose",
    "marks.py": "a module",
    "own_checkpoints.py": "saves like own_files.py, for resumes",
    "own_progress.py": "saves like own_files.py, for resumes",
    "own_updates.py": "reaches no commit point on purpose",
    "plots.py": "drilled in test_plots.py",
    "pool_tasks.py": "drilled in test_pool_tasks.py",
    "profiled.py": "drilled in test_heap.py",
    "rank_changes.py": "drilled in test_rank_changes.py",
    "reads_shards.py": "loses its data on purpose",
    "representations.py": "drilled in test_verification.py",
    "rereading.py": "paced by files, for test_rereading.py",
    "lightning_results.py": "writes like writes_results.py, for resumes",
    "writes_results.py": "saves like own_files.py, for resumes",
    "run_names.py": "drilled in test_run_names.py",
    "late_run_ids.py": "drilled in test_run_names.py",
    "reloads_weights.py": "reads its own saves, for resumes",
    "scoreboard.py": "a module",
    "services.py": "drilled in test_services.py",
    "setup_output.py": "writes a setup's files, for resumes",
    "shared_memory.py": "drilled in test_shared_memory.py",
    "shared_setup.py": "drilled in test_setup_results.py",
    "sqlite_rows.py": "drilled in test_sqlite.py",
    "stuck.py": "hangs on purpose",
    "tiny_lm.py": "a module",
    "trl_grpo.py": "drilled in test_libraries.py",
    "trl_rollouts.py": "drilled in test_rollouts.py",
    "trl_sft.py": "drilled in test_libraries.py",
    "uneven.py": "unprotected on purpose",
    "until_told.py": "paced by a file, for test_cleanups.py and test_early_warm_ups.py",
    "uses_store.py": "drilled in test_store.py",
}


def name_of(job: JobDescription) -> str:
    path = SCRIPTS / job.script
    return path.name if path.parent == SCRIPTS else f"example-{path.name}"


def test_every_script_is_drilled_or_has_a_reason_not_to_be():
    scripts = {
        name_of(JobDescription(path)) for folder in (SCRIPTS, EXAMPLES) for path in folder.glob("*.py")
    }
    assert scripts == {*map(name_of, JOBS), *NOT_DRILLED_HERE}


@pytest.mark.parametrize("job", JOBS, ids=name_of)
def test_script_passes_drills_in_a_row(tmp_path, job):
    folders = dict.fromkeys(("HOME", "HF_HOME", "WANDB_CACHE_DIR", "WANDB_CONFIG_DIR"), str(tmp_path))
    environment = {**folders, **job.environment}
    job = dataclasses.replace(job, options=(*job.options, *BACK_TO_BACK), environment=environment)
    outcome = run_protected(tmp_path / "job", job, [Drills(count=COUNT, stop=True)])

    results = [note.get("detail", note["result"]) for note in drill_results(outcome.run_dir)]
    assert len(results) >= COUNT and set(results) == {"passed"}, outcome.describe()
