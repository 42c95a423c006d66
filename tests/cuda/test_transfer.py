"""GPU state moves over NCCL or through pinned buffers, with bounded host memory and bounded waits."""

from __future__ import annotations

import json
import os
import runpy
import subprocess
import sys
import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import torch.distributed as dist

from keepstep.core.scheduling import precopy
from keepstep.core.timeouts import Workload
from keepstep.model_aware.recovery import migration_source
from keepstep.model_aware.recovery.manifests import state_checksums
from keepstep.model_aware.recovery.migration_source import MigrationKeys, ModelAwareMigrationSource
from keepstep.model_aware.state.registry import Protected
from keepstep.worker.groups.nccl import ENVIRONMENT
from keepstep.worker.session.recovery.device_transfer import chunk_checksum
from keepstep.worker.tensors import serialization
from keepstep.worker.tensors.fingerprint import digests
from keepstep.worker.transfer import TransferCancelledError, device_copy, fetch_manifest, receive
from keepstep.worker.transfer.device_copy import DeviceCopy
from keepstep.worker.transfer.nccl_link import NcclLink
from keepstep.worker.transfer.staging import ReceiveBuffers
from tests.cuda.lane import TRAIN, Lane
from tests.cuda.stub import control
from tests.integration.recovery.test_stalled_network import SCRIPT
from tests.transparent.harness import JobDescription, check
from tests.transparent.harness.commands import command

pytestmark = pytest.mark.timeout(300)

DDP = "--parallel ddp --norm --steps 20"
UNMODIFIED = (SCRIPT, "transparent", "cuda")
KILL = "rank=1,step=5,at=backward"


def test_recovery_uses_nccl_and_survives_the_death_of_a_target(lane: Lane) -> None:
    job = lane.assert_recovers(DDP, KILL, "rank=1,step=5,at=transfer_target")
    assert "over NCCL" in job.worker_log()
    assert "falling back" not in job.worker_log()


def test_recovery_survives_the_death_of_the_source(lane: Lane) -> None:
    lane.assert_recovers(DDP, KILL, "rank=2,step=5,at=transfer_source", ranks=3)


def test_recovery_over_tcp(lane: Lane) -> None:
    job = lane.assert_recovers(DDP, KILL, options=("--state-transport", "tcp"))
    assert "over NCCL" not in job.worker_log()


def test_transparent_recovery_uses_nccl_and_survives_the_death_of_a_target(lane: Lane) -> None:
    job = lane.assert_recovers(UNMODIFIED, KILL, "rank=1,step=5,at=transfer_target")
    assert "over NCCL" in job.worker_log() and "falling back" not in job.worker_log()


def test_transparent_recovery_survives_the_death_of_the_source(lane: Lane) -> None:
    job = lane.assert_recovers((*UNMODIFIED, "1030"), KILL, "rank=2,step=5,at=transfer_source", ranks=3)
    assert job.worker_log().count("from worker 0 over NCCL") == 2


def test_transparent_migration_uses_nccl(lane: Lane, tmp_path: Path) -> None:
    job = JobDescription(SCRIPT, ["transparent", "cuda", "8", "120"])
    check(tmp_path, job, [command("migrate", "--rank", "1")])
    assert any(
        "from worker 1 over NCCL" in log.read_text() for log in tmp_path.glob("protected/run/logs/*.stderr")
    )


def _train() -> None:
    sys.argv = [TRAIN, *DDP.split(), *sys.argv[3:]]
    runpy.run_path(TRAIN, run_name="__main__")


def _corrupt_received_chunks() -> None:
    intact = NcclLink.receive

    def corrupt(self: NcclLink, data: torch.Tensor) -> None:
        intact(self, data)
        data[-1] ^= 1

    NcclLink.receive = corrupt


def train_with_a_faulty_link() -> None:
    _corrupt_received_chunks()
    _train()


def train_unmodified_with_a_faulty_link() -> None:
    _corrupt_received_chunks()
    sys.argv = [*UNMODIFIED, "1030"]
    runpy.run_path(SCRIPT, run_name="__main__")


def test_transparent_recovery_falls_back_to_tcp(lane: Lane) -> None:
    job = lane.assert_recovers(train_unmodified_with_a_faulty_link, KILL, ranks=3)
    assert "wrong checksum); falling back to TCP" in job.worker_log()


def test_two_targets_fall_back_to_tcp_after_corrupted_chunks(lane: Lane) -> None:
    faults = ("rank=1,step=5,at=between", "rank=2,step=5,at=between")
    job = lane.assert_recovers(train_with_a_faulty_link, *faults, ranks=3, spares=2)
    assert job.worker_log().count("wrong checksum); falling back to TCP") >= 2


def train_with_slow_staging() -> None:
    precopy.STAGED_BYTES_PER_S = 1.0
    _train()


def test_migration_skips_a_precopy_that_cannot_fit(lane: Lane) -> None:
    log = lane.assert_migrates(train_with_slow_staging, rank=1).worker_log()
    assert log.count("skipping the pre-copy") == 1
    assert "over NCCL" in log


def train_with_time_for_a_precopy() -> None:
    migration_source.COPY_WAIT_S = 10.0
    _train()


def test_migration_with_a_precopy_needs_no_full_transfer(lane: Lane) -> None:
    job = lane.assert_migrates(train_with_time_for_a_precopy, rank=1)
    [incident] = job.ledger("incident_closed")
    assert 0 < incident["transfer_bytes"] < incident["evidence"]["moves"][0]["copied_bytes"], job.worker_log()


def test_host_memory_is_far_below_the_state_size(stub: Lane) -> None:
    script = Path(__file__).parents[2] / "benchmarks" / "workloads" / "transfer_memory.py"
    output = subprocess.check_output([sys.executable, script, "--state-mb", "512"], timeout=200)
    sizes_mb = [size for roles in json.loads(output).values() for size in roles.values()]
    assert len(sizes_mb) == 4 and max(sizes_mb) < 64


def copy_with_faults() -> None:
    rank, store = int(os.environ["RANK"]), dist.FileStore(os.environ["TEST_STORE"])
    torch.cuda.set_device(rank)
    torch.manual_seed(0)
    control.configure(collective_ms=2, abort_waits=True)
    device_copy.CHUNK_BYTES = 10_000
    expected = [torch.randint(256, (size,), dtype=torch.uint8) for size in (3, 0, 25_001, 4996, 7)]
    tensors = [(tensor * (rank == 0)).cuda() for tensor in expected]

    def copy(key: str, **options: Any) -> str | None:
        options = {"cancelled": threading.Event(), "timeout_s": 600.0, **options}
        end = DeviceCopy(store, key, checksum=chunk_checksum, **options)
        return end.receive(tensors) if rank else end.send(tensors)

    assert "no progress" in copy(f"alone/{rank}", timeout_s=0.1)
    cancelled = threading.Event()
    threading.Timer(0.2, cancelled.set).start()
    with pytest.raises(TransferCancelledError):
        copy(f"cancelled in setup/{rank}", cancelled=cancelled)

    # Only one end sees the error; the other is blocked in an operation.
    assert "NCCL error" in copy("error", on_chunk=lambda: rank and control.inject_nccl_error())

    with control.count() as counters:
        assert copy("healthy") is None
    assert counters.nccl_operations == 4 and counters.host_copy_bytes <= 4 * 16
    assert all(torch.equal(tensor.cpu(), wanted) for tensor, wanted in zip(tensors, expected, strict=True))

    cancelled.clear()
    on_chunk = threading.Timer(0.2, cancelled.set).start if rank else lambda: os._exit(0)
    with pytest.raises(TransferCancelledError):
        copy("source dies", cancelled=cancelled, on_chunk=on_chunk)
    torch.cuda.synchronize()  # no kernel is left waiting


def test_nccl_copy_ends_on_timeout_cancellation_error_and_peer_death(stub: Lane) -> None:
    stub.spawn(copy_with_faults, ranks=2, **ENVIRONMENT)


def serve_and_fingerprint() -> None:
    model = torch.nn.Linear(1000, 1001, device="cuda")
    model.register_buffer("strided", torch.rand(8, 6, device="cuda").bfloat16()[:, ::2])
    protected, sent = Protected(), []
    protected.add(model=model)
    welcome = SimpleNamespace(advertise="127.0.0.1", state_transport="auto")
    session = SimpleNamespace(
        worker=0,
        device_type="cuda",
        protected=protected,
        identity=SimpleNamespace(token="token"),
        link=SimpleNamespace(welcome=welcome, send=sent.append),
        segment=SimpleNamespace(workload=Workload(step_s=30.0)),
        machine=SimpleNamespace(planned=object(), step_count=3, lineage=SimpleNamespace(digest="")),
    )
    sender, tensors = ModelAwareMigrationSource(session), protected.tensors()
    sender.begin(1)
    with control.count() as counters:
        sender.offer_state()
    assert counters.host_copies == 0

    control.configure(copy_ms=5)
    address, key = sent[0].address, MigrationKeys(1).state
    manifest = fetch_manifest(address, "token", key, 30.0)
    assert not serialization.from_bytes(manifest.values)["skip"]
    copies = {name: one.new_zeros(*one.shape, 2)[..., 0] for name, one in tensors.items()}
    landing = ReceiveBuffers(copies.values())
    receive([address], "token", key, manifest, landing.views, 30.0, threading.Event())
    landing.commit()
    assert all(torch.equal(copies[name], tensor) for name, tensor in tensors.items())

    with control.count() as counters:
        proof, fingerprints = state_checksums(session), digests(tensors)
    assert counters.host_copies == 2 and counters.host_copy_bytes == 2 * 8 * len(tensors)
    assert digests(copies) == fingerprints
    model.weight.data.view(torch.int32)[500, 500] ^= 1
    assert state_checksums(session) != proof and digests(tensors) != fingerprints


def test_serving_and_fingerprinting_copy_no_state_to_the_host(stub: Lane) -> None:
    stub.spawn(serve_and_fingerprint)
