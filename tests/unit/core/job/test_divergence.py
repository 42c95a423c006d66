"""Replica sets from checksums, and the controller's decisions when replicas differ."""

import pytest

from keepstep.core.actions import KillWorker, Persist
from keepstep.core.events import FingerprintTaken, KeepPerRank, NanFound, RecoveryInexact, ReplicaChecked
from keepstep.core.job.machine import JobMachine
from keepstep.core.job.protection.self_checks import protection
from keepstep.core.replicas.comparison import ReplicaEntry, ReplicaKind, ReplicaSet, derive_sets, encode
from tests.unit.core.harness import of, training


def tables(kind, **checksums):
    ranks = range(len(next(iter(checksums.values()))))
    return {
        rank: {name: ReplicaEntry(row[rank], 10, kind) for name, row in checksums.items()} for rank in ranks
    }


def test_trained_tensors_with_equal_names_define_separate_sets():
    found = derive_sets(tables(ReplicaKind.TRAINED, stage=[1, 2, 1, 2], head=[1, 2, 3, 4]), 100)
    assert found == [ReplicaSet((0, 2), ("head",), ("stage",)), ReplicaSet((1, 3), ("head",), ("stage",))]


def test_counters_that_happen_to_be_equal_do_not_split_a_set():
    assert derive_sets(tables(ReplicaKind.UNMANAGED, n=[1, 2, 1, 2]), 100) == [
        ReplicaSet((0, 1, 2, 3), ("n",))
    ]


def test_large_private_state_leaves_its_rank_without_a_replica():
    assert [one.ranks for one in derive_sets(tables(ReplicaKind.UNMANAGED, ema=[7, 1, 1]), 5)] == [
        (1, 2),
        (0,),
    ]


def test_early_corruption_does_not_become_per_rank_state():
    assert derive_sets(tables(ReplicaKind.SYNCHRONIZED, weight=[7, 1, 1]), 100) == [ReplicaSet((0, 1, 2))]


def job_of(shards, **config):
    job = training(world_size=len(shards), **config)
    for rank, shard in enumerate(shards):
        job.send(FingerprintTaken(worker=rank, rank=rank, step=2, shard=shard, digest=""))
    return job


def check(job, step, checksums, kind=ReplicaKind.SYNCHRONIZED):
    actions = []
    for worker, table in zip(job.generation.ranks, tables(kind, weight=checksums).values(), strict=True):
        actions += job.send(ReplicaChecked(worker=worker, step=step, lineage=str(step), table=encode(table)))
    return actions


def test_ranks_of_different_shards_are_not_compared():
    assert check(job_of("aaab"), 25, [1, 1, 1, 2]) == []


def test_minority_is_rebuilt_once_and_a_relapse_only_alerts():
    job = job_of("aaa")
    assert [kill.worker for kill in of(KillWorker, check(job, 25, [1, 2, 1]))] == [1]
    job.advance_time(1)
    assert job.generation.ranks == (0, 3, 2)
    job.resume_all(27)
    [incident] = job.persisted("incident_closed")
    assert incident["cause"] == "hardware" and not incident["bit_exact"]
    assert not of(KillWorker, check(job, 125, [1, 2, 1]))
    assert "returned after a rebuild" in protection(job.machine.state).reason


@pytest.mark.parametrize(
    ("checksums", "observe"), [([1, 2], False), ([1, 1, 2, 3], False), ([1, 2, 1], True)]
)
def test_no_worker_is_killed_without_a_majority_or_in_observe_mode(checksums, observe):
    job = job_of("a" * len(checksums), observe=observe)
    assert not of(KillWorker, check(job, 25, checksums))
    assert "replicas differ in weight after step 25" in job.log_text()


def test_unsynchronized_state_becomes_per_rank_on_every_rank():
    actions = check(job_of("aaa"), 25, [2, 1, 1], ReplicaKind.UNMANAGED)
    assert actions == [KeepPerRank(worker=worker, names=("weight",)) for worker in range(3)]


def test_malformed_table_is_reported_and_harms_no_rank():
    job = job_of("aa")
    for worker in range(2):
        job.send(ReplicaChecked(worker=worker, step=25, lineage="", table=bytes([worker])))
    assert "malformed checksum table" in job.log_text() and protection(job.machine.state).on


def test_inexact_report_counts_only_for_its_generation():
    job = job_of("aaa")
    job.die(1)
    job.advance_time(1)
    job.send(RecoveryInexact(worker=0, generation=0, reason="stale"))
    job.send(RecoveryInexact(worker=3, generation=1, reason="lost"))
    job.resume_all(6)
    [incident] = job.persisted("incident_closed")
    assert (incident["bit_exact"], incident["inexact_reason"]) == (False, "rank 1: lost")


def test_nan_is_reported_once_despite_a_controller_restart():
    job = training(world_size=2)
    job.send(NanFound(worker=1, step=6))
    job.machine = JobMachine.resume(job.machine.config, of(Persist, job.past))
    job.send(NanFound(worker=0, step=12, clean_step=6))
    assert [note["step"] for note in job.persisted("note") if note["about"] == "nan"] == [6]
    assert "weights became NaN before the check at step 6" in job.log_text()
