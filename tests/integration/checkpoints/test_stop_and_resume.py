"""Stop a job in every way that the guide describes, run the same command again, and compare with a baseline."""

from __future__ import annotations

import contextlib
import functools
import json
import os
import signal
import urllib.request

import pytest

from keepstep.checkpoint import layout
from keepstep.ledger.checkpoint_progress import read_progress
from keepstep.ledger.checkpoints import list_checkpoints
from keepstep.ledger.rundir import RunDirectory
from tests.integration.checkpointed_jobs import MODES, CheckpointedJob
from tests.integration.jobs import keepstep
from tests.support.disks import tiny_disk

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]
both_modes = pytest.mark.parametrize("mode", MODES)


@pytest.fixture
def make_job(tmp_path, mode):
    with contextlib.ExitStack() as stack:
        yield lambda parallel: stack.enter_context(CheckpointedJob(tmp_path, mode, parallel))


@pytest.fixture(scope="module")
def baseline(tmp_path_factory):
    """Return the digests of the unmodified script, run as under torchrun."""

    @functools.cache
    def digests(parallel):
        with CheckpointedJob(tmp_path_factory.mktemp("baseline"), "transparent", parallel) as job:
            job.start("--no-transparent")
            return job.finish()

    return digests


def assert_saved_last_step(job, trigger, exit_codes):
    """Assert that the job ended with a checkpoint of its last step, and return that step."""
    assert job.exit_codes() == exit_codes, job.output
    saves, (end,) = job.notes("saved"), job.ledger("end")
    assert saves and saves[-1]["trigger"] == trigger, job.output
    assert saves[-1]["step"] >= end["steps"] and "the same command resumes" in end["reason"], job.output
    return saves[-1]["step"]


def assert_resumed(job, step, steps_lost=0):
    (note,) = job.notes("resumed")
    assert (note["step"], note["steps_lost"]) == (step, steps_lost), job.output


def is_mirrored(job):
    return job.status().get("mirrors", {}).get("covered") == 2


def stall_next_save(job):
    """Wait until a save is stuck with all its parts written, and return its directory. It saves every 3 steps."""
    saved = job.until(lambda: job.status() and job.notes("saved"))[0]
    world_size = job.status()["world_size"]
    stalled = []
    for step in range(120, saved["step"], -3):
        name = saved["name"].replace(f"{saved['step']:09d}", f"{step:09d}", 1)
        layout.create(prepared := job.folder / name)
        for rank in range(world_size):
            os.mkfifo(prepared / layout.metadata_draft(rank))  # the last rank blocks when it opens this
        with contextlib.suppress(OSError):  # that save has begun
            stalled.append(prepared.rename(job.checkpoints / name))
    return job.until(lambda: [path for path in stalled if (path / layout.DCP_METADATA_CLAIM).exists()])[0]


def metrics(job):
    address = RunDirectory(job.run_dir).address()
    request = urllib.request.Request(
        f"{address.url}/metrics", headers={"Authorization": f"Bearer {address.token}"}
    )
    with urllib.request.urlopen(request, timeout=30) as reply:
        return reply.read().decode().splitlines()


@both_modes
def test_one_node_survives_signals_a_missing_spare_a_power_cut_and_a_rollback(make_job, baseline, mode):
    job = make_job("ddp")

    # Slurm signals every process, including the ranks and their DataLoader workers.
    job.start()
    job.train()
    job.send(signal.SIGTERM, job.processes()[::-1])
    step = assert_saved_last_step(job, "stop", [143])
    assert not job.ledger("incident"), job.output

    # A signal to one rank still kills it. Without a replacement, the survivor saves both ranks.
    job.start("--max-restarts", "0", "--spare-timeout", "0.1")
    job.train()
    assert_resumed(job, step)
    job.rank(1).terminate()
    step = assert_saved_last_step(job, "rescue", [75 if mode == "model-aware" else 143])

    # After a power cut, only the checkpoint directory knows how far the job had come.
    job.start()
    job.until(lambda: read_progress(job.checkpoints).step > step)
    assert_resumed(job, step)
    job.kill()
    lost = read_progress(job.checkpoints).step - step

    # All ranks die at once, and the job rolls back within the default restart budget.
    job.start("--checkpoint-every", "10steps", "--checkpoint-keep", "2")
    job.train()  # the first save may come before the setup steps are over
    job.until(lambda: job.notes("saved"))
    assert_resumed(job, step, lost)
    job.send(signal.SIGKILL, [job.rank(0), job.rank(1)])
    job.until(lambda: job.ledger("incident_closed"))
    (rollback,), (incident,) = job.notes("rolled_back"), job.ledger("incident_closed")
    assert rollback["step"] > step and rollback["step"] % 10 == 0
    assert incident["resolution"] == "rollback"
    assert incident["steps_lost"] == rollback["steps_lost"] == rollback["reached"] - rollback["step"]
    assert 'keepstep_checkpoint_loads_total{kind="rollback"} 1.0' in metrics(job)
    expected = baseline("ddp")
    assert job.finish() == expected
    assert len(list(job.checkpoints.glob("step-*/manifest.json"))) == 2
    lost_in_all = lost + rollback["steps_lost"]
    assert f"resumed at step {step}, 1 rollback: {lost_in_all} step" in keepstep(
        "status", "--run", str(job.run_dir)
    )
    report = json.loads(keepstep("guarantee", "report", "--json", str(job.run_dir)))["checkpoints"]
    assert (report["resumes"], report["steps_lost_between_runs"], report["rollbacks"]) == (3, lost, 1)

    job.start()
    assert job.finish() == expected
    assert "this job already finished at step 120" in job.output


@both_modes
def test_two_nodes_with_shards_save_on_signals_and_after_losing_a_node(make_job, baseline, mode):
    job = make_job("fsdp")

    # Every process of both nodes gets SIGTERM, which makes node 1 drain.
    job.start(nodes=2)
    job.train()
    job.send(signal.SIGTERM, job.processes()[::-1])
    step = assert_saved_last_step(job, "stop", [143, 143])

    # The controller gets no signal. One mode drains both nodes, and in the other they would leave at once.
    job.start_with_controller(agent=("--drain-signal", "USR1"))
    job.train()
    assert_resumed(job, step)
    number = signal.SIGUSR1 if mode == "model-aware" else signal.SIGTERM
    job.send(number, job.launchers[1:])
    step = assert_saved_last_step(job, "stop", [128 + number] * 3)

    # After a power cut, the controller continues its ledger, in which the mirrors look complete.
    job.start(nodes=2)
    job.until(lambda: is_mirrored(job) and read_progress(job.checkpoints).step > step)
    assert_resumed(job, step)
    job.start(nodes=2)
    job.train()
    (rollback,) = job.notes("rolled_back")
    assert rollback["step"] == step and rollback["steps_lost"] > 0

    # A node is lost and there is no spare. The survivor saves the other shard from its mirror.
    job.until(lambda: is_mirrored(job))
    job.send(signal.SIGKILL, [*job.processes(job.launchers[1:]), job.rank(1)])
    job.until(lambda: job.status().get("state") == "waiting")
    job.launchers[0].terminate()
    step = assert_saved_last_step(job, "rescue", [143, -9])

    job.start("--checkpoint-every", "3steps")
    torn = stall_next_save(job)
    assert_resumed(job, step)
    kill_and_resume_before(job, torn, baseline("fsdp"))


def test_job_that_is_killed_while_saving_resumes_from_the_previous_checkpoint(tmp_path, baseline):
    with CheckpointedJob(tmp_path, "transparent", "fsdp") as job:
        job.start("--checkpoint-every", "3steps")
        kill_and_resume_before(job, stall_next_save(job), baseline("fsdp"))


def kill_and_resume_before(job, torn, expected):
    """Kill the job in the middle of the save `torn`. The same command resumes from the checkpoint before it."""
    job.kill()
    previous = list_checkpoints(job.checkpoints)[0]
    assert previous.name < torn.name and list(torn.glob("*.distcp"))
    job.start("--checkpoint-every", "3steps")
    assert job.finish() == expected
    assert job.notes("resumed")[0]["name"] == previous.name and not torn.exists()


@pytest.mark.root
def test_full_disk_fails_saves_but_neither_training_nor_the_resume(tmp_path, baseline):
    with tiny_disk(tmp_path / "disk", "2m") as disk, CheckpointedJob(tmp_path, "model-aware", "ddp") as job:
        job.checkpoints = disk
        job.start("--checkpoint-every", "3steps", "--checkpoint-keep", "1")
        job.until(lambda: job.status() and job.notes("saved"))
        with (disk / "ballast").open("wb", buffering=0) as ballast:
            job.until(lambda: fill(ballast) and job.notes("failed"))
            assert "No space left on device" in job.notes("failed")[0]["reason"]
            job.train(2)
            job.kill()
            fill(ballast)
            newest = list_checkpoints(disk)[0].step
            job.start("--checkpoint-every", "3steps")
            job.until(lambda: fill(ballast) and job.status() and job.notes("failed"))
        assert job.notes("resumed")[0]["step"] == newest
        assert 'keepstep_checkpoints_total{outcome="failed"} 0.0' not in metrics(job)
        (disk / "ballast").unlink()
        job.until(lambda: job.notes("saved"))
        assert job.finish() == baseline("ddp")


def fill(file):
    with contextlib.suppress(OSError):
        while True:
            file.write(bytes(4096))
    return True
