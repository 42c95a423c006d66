"""Keepstep's own exits, aborts and kills fault no peer, although the ranks were in a transfer when it decided on them."""

from __future__ import annotations

import contextlib
import os
import signal
import threading
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

import keepstep
from keepstep.model_aware import doctor_workload
from keepstep.tools.local_job import workers_of
from keepstep.tools.prove.torchrun import record_under_torchrun
from keepstep.wire.memory.shared_memory import WorkerSegment, segment_path
from keepstep.worker.process.standstill import sampler
from keepstep.worker.session.recovery.device_transfer import chunk_checksum
from keepstep.worker.transfer.device_copy import DeviceCopy
from keepstep.worker.transfer.errors import TransferCancelledError
from tests.cuda.stub import control, peer_faults
from tests.integration import jobs
from tests.support.job import Job
from tests.support.waiting import wait_until
from tests.transparent.test_rehearsal import assert_saves_and_agrees

pytestmark = pytest.mark.timeout(600)

SCRIPT = str(Path(__file__).parent / "scripts" / "transferring.py")
MODES = pytest.mark.parametrize("mode", ["transparent", "model-aware"])
TIMEOUT_S = 120
LATE = "have not come to a standstill within 5 s"
GIVES_UP = ("--max-restarts", "0", "--spare-timeout", "1s")


@pytest.fixture
def causes(stub, tmp_path, monkeypatch):
    """Turn on the faults of peers, and return a function that gives the causes of those so far."""
    folder = tmp_path / "faults"
    for name, value in peer_faults.switch_on(folder).items():
        monkeypatch.setenv(name, value)
    return lambda: {fault.cause for fault in peer_faults.read_faults(folder)}


def run(stub, mode, event, *faults, options=(), **env):
    env["TEST_EVENT"] = event
    return stub.run(
        [SCRIPT, mode], ranks=3, spares=1, faults=faults, options=options, env=env, timeout_s=TIMEOUT_S
    )


def assert_lossless(stub, mode, job):
    jobs.assert_identical(stub.baseline([SCRIPT, mode], 3), job)
    assert [incident["steps_lost"] for incident in job.ledger("incident_closed")] == [0], job.output
    assert LATE not in job.output + job.worker_log()


@contextlib.contextmanager
def transferring(folder, mode, *options):
    """Yield a job whose ranks 0 and 1 go on launching transfers."""
    job = Job(folder / "run", folder / "console", TIMEOUT_S)
    command = jobs.command(job.run_dir, [SCRIPT, mode], ranks=3, spares=0, options=options)
    job.launch(command, jobs.environment(TEST_EVENT="endless"))
    try:
        job.until((job.run_dir / "moving").exists, "a transfer")
        yield job
    finally:
        job.process.kill()
        job.process.wait()
        wait_until(lambda: not workers_of(job.run_dir), TIMEOUT_S, "the workers to end")


@MODES
def test_survivors_restart_or_abort_after_their_transfers(stub, causes, mode):
    job = run(stub, mode, "peer_dies")
    assert not causes(), job.output
    assert_lossless(stub, mode, job)
    [incident] = job.ledger("incident_closed")
    assert job.worker_log().count("NCCL may be using NVLS") == (0 if mode == "transparent" else 2)
    assert sorted(incident.get("restarted_in_place", ())) == ([0, 1] if mode == "transparent" else [])


@MODES
def test_rank_with_an_exception_is_replaced_after_its_transfers(stub, causes, mode):
    job = run(stub, mode, "exception", TEST_QUEUED="20")
    assert not causes(), job.output
    assert_lossless(stub, mode, job)


@MODES
def test_rollback_ends_the_ranks_after_their_transfers(stub, causes, mode):
    job = run(stub, mode, "peer_dies", options=["--max-restarts", "1"], TEST_STEP="0")
    assert not causes() and job.status == 0, job.output
    assert {lines[-1].worker for lines in job.reports.lines.values()}.isdisjoint({0, 1, 2})


@MODES
def test_script_that_ends_during_a_transfer_exits_after_it(stub, causes, mode):
    job = run(stub, mode, "at_exit")
    assert not causes() and job.status == 0, job.output


@MODES
def test_injected_kill_follows_the_queued_transfers(stub, causes, mode):
    job = run(stub, mode, "queued", "rank=1,step=5,at=forward,wait=yes")
    assert not causes(), job.output
    assert_lossless(stub, mode, job)


def test_script_does_not_run_on_while_its_rank_waits_to_exit(stub, causes):
    job = run(stub, "model-aware", "thread", "rank=1,step=5,at=forward,wait=yes")
    assert job.ledger("incident_closed") and not (job.run_dir / "ran-on").exists(), job.output


def test_abort_does_not_release_a_queued_transfer_into_the_next_abort(stub, causes):
    job = run(stub, "model-aware", "behind")
    assert not causes(), job.output
    assert_lossless(stub, "model-aware", job)


def test_injected_kill_hits_a_transfer_on_request(stub, causes):
    run(stub, "model-aware", "queued", "rank=1,step=5,at=forward,wait=no", options=GIVES_UP)
    assert causes() == {"signal"}


def test_transfers_that_outlast_the_deadline_are_reported(stub, causes):
    fault = "rank=1,step=5,at=forward,wait=yes"
    job = run(stub, "model-aware", "queued", fault, options=GIVES_UP, TEST_QUEUED="100")
    assert f"this worker exits although the collectives of this node {LATE}" in job.worker_log()


@pytest.mark.parametrize(
    ("mode", "number", "options"),
    [
        pytest.param("transparent", signal.SIGTERM, [], id="forwarded"),
        pytest.param("model-aware", signal.SIGINT, ["--shutdown-timeout", "8"], id="interrupted"),
        pytest.param("transparent", signal.SIGTERM, ["--shutdown-timeout", "0"], id="without grace"),
        pytest.param("model-aware", signal.SIGKILL, [], id="launcher killed"),
    ],
)
def test_stop_pauses_ranks_that_are_still_launching(tmp_path, causes, mode, number, options):
    with transferring(tmp_path, mode, *options) as job:
        job.process.send_signal(number)
        job.process.wait(TIMEOUT_S)
    assert not causes() and LATE not in job.output, job.output


def test_deferred_stop_signal_takes_effect_after_the_transfers(tmp_path, causes):
    saving = ["--checkpoint-dir", str(tmp_path / "saved"), "--checkpoint-timeout", "2s"]
    with transferring(tmp_path, "model-aware", *saving) as job:
        job.process.send_signal(signal.SIGSTOP)  # so that the rank has to deliver the signal itself
        victim = workers_of(job.run_dir)[1]
        victim.terminate()
        wait_until(lambda: victim.status() == "zombie", TIMEOUT_S, "the rank to end")
    assert not causes(), job.output


def test_stopped_rank_is_killed_without_its_answer(tmp_path, causes):
    with transferring(tmp_path, "model-aware") as job:
        workers_of(job.run_dir)[2].suspend()
        job.process.terminate()
        job.process.wait(TIMEOUT_S)
    assert not causes() and "without an answer from worker 2" in job.output, job.output


@MODES
def test_kill_command_waits_for_the_transfers(tmp_path, causes, mode):
    with transferring(tmp_path, mode) as job:
        assert "killed worker 1" in jobs.keepstep("kill", "--rank", "1", "--run", str(job.run_dir))
        assert job.exit_codes() == [0], job.output
    assert not causes(), job.output
    assert [incident["steps_lost"] for incident in job.ledger("incident_closed")] == [0]


def kill_as_doctor_does():
    keepstep.init("auto")
    data = torch.zeros(1, device="cuda")
    control.prolong_transfers(0.25)
    works = [dist.all_reduce(data, async_op=True) for _ in range(8)]
    results = Path(os.environ["KEEPSTEP_RUN_DIR"])
    if dist.get_rank() == 1:
        (results / "kill-1").touch()
        doctor_workload.inject_requested_fault(results, 1)
    works[-1].wait()
    signal.pause()


def test_doctors_workload_kills_its_victim_after_the_transfers(stub, causes):
    job = stub.run(kill_as_doctor_does, options=GIVES_UP)
    assert not causes() and "worker 1 was killed by SIGKILL" in job.output, job.output


def test_migration_faults_no_peer(stub, causes):
    stub.assert_migrates("--parallel ddp --steps 30", rank=1)
    assert not causes()


def test_rehearsal_faults_no_peer(tmp_path, causes):
    assert_saves_and_agrees(tmp_path, "fsdp")
    assert not causes()


def cancel_a_state_transfer():
    rank = int(os.environ["RANK"])
    torch.cuda.set_device(rank)
    store_path = Path(os.environ["TEST_STORE"])
    sampler.attach(WorkerSegment.create(str(segment_path(store_path.parent, rank)), rank), os.open, print)
    control.prolong_transfers(0.5)
    cancelled = threading.Event()
    threading.Thread(target=lambda: control.wait_for_transfer() or cancelled.set()).start()
    copy = DeviceCopy(
        dist.FileStore(str(store_path), 2), "copy", checksum=chunk_checksum, cancelled=cancelled, timeout_s=60
    )
    with pytest.raises(TransferCancelledError):
        (copy.receive if rank else copy.send)([torch.zeros(64, dtype=torch.uint8, device="cuda")])


def test_cancelled_state_transfer_is_aborted_after_its_chunk(stub, causes):
    stub.spawn(cancel_a_state_transfer, ranks=2)
    assert not causes()


def test_proof_ends_its_run_under_torchrun_after_the_transfers(tmp_path, causes, monkeypatch):
    monkeypatch.setenv("TEST_EVENT", "endless")
    monkeypatch.setenv("KEEPSTEP_RUN_DIR", str(tmp_path))
    record_under_torchrun(
        [SCRIPT, "transparent"],
        tmp_path / "torchrun",
        ranks=3,
        limit_s=TIMEOUT_S,
        is_enough=lambda record: (tmp_path / "moving").exists(),
    )
    assert not causes()
