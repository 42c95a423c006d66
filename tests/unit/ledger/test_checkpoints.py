"""Listing, committing and deleting checkpoints."""

import contextlib
import os
import shutil

import pytest
import torch

from keepstep.checkpoint.manifest import CheckpointError
from keepstep.checkpoint.writer import write_part
from keepstep.ledger.checkpoints import (
    abandon,
    discard,
    discard_incomplete,
    hold,
    list_checkpoints,
    other_runs,
    prune,
)
from tests.support.checkpoints import commit, flip_bit, load, part_of, save


def steps(directory, **options):
    return [entry.step for entry in list_checkpoints(directory, **options)]


def test_missing_directory_has_no_checkpoints(tmp_path):
    assert list_checkpoints(tmp_path / "missing") == []


def test_order_is_that_of_the_commits_even_after_a_copy(tmp_path):
    for step in (10, 30, 20):  # a rollback to step 10 came before step 20
        os.utime(save(tmp_path, step) / "manifest.json", (100 - step, 100 - step))
    assert steps(tmp_path) == [20, 30, 10]


def test_commit_needs_every_part_and_is_idempotent(tmp_path):
    path = tmp_path / "step-5"
    write_part(path, part_of(0, 2, {}))
    with pytest.raises(CheckpointError, match="rank 1's part is missing"):
        commit(path, 2)
    write_part(path, part_of(1, 2, {}))
    with pytest.raises(CheckpointError, match="has step 5 instead of 6"):
        commit(path, 2, step=6)
    assert steps(tmp_path) == []
    commit(path, 2)
    first = list_checkpoints(tmp_path)
    commit(path, 2)
    assert list_checkpoints(tmp_path) == first and first[0].step == 5


def test_truncated_file_is_not_committed(tmp_path):
    write_part(tmp_path / "step-5", part_of(0, 1, {"weight": torch.ones(3)}))
    os.truncate(next(tmp_path.glob("*/*.distcp")), 10)
    with pytest.raises(CheckpointError, match="has 10 bytes instead of"):
        commit(tmp_path / "step-5", 1)


def test_prune_keeps_the_newest_abandoned_checkpoint(tmp_path):
    for step in (100, 200):
        save(tmp_path, step)
    abandon(tmp_path)
    abandon(tmp_path)
    for step in (1, 2):
        save(tmp_path, step)
    prune(tmp_path, 1)
    assert [(entry.step, entry.abandoned) for entry in list_checkpoints(tmp_path)] == [
        (2, False),
        (200, True),
    ]
    assert len(os.listdir(tmp_path)) == 2


def test_prune_keeps_the_newest_usable_checkpoints(tmp_path):
    paths = [save(tmp_path, step) for step in range(1, 6)]
    flip_bit(paths[0] / "manifest.json")
    flip_bit(paths[4] / "manifest.json")
    for at, path in enumerate(paths):
        os.utime(path / "manifest.json", (at + 1, at + 1))
    prune(tmp_path, 2)
    assert [(entry.name, bool(entry.problem)) for entry in list_checkpoints(tmp_path)] == [
        (paths[4].name, True),
        (paths[3].name, False),
        (paths[2].name, False),
    ]
    assert len(os.listdir(tmp_path)) == 3


def test_newer_format_is_listed_and_never_deleted(tmp_path):
    newer = save(tmp_path, 1)
    (newer / "manifest.json").write_text('{"keepstep_checkpoint": 2}')
    (entry,) = list_checkpoints(tmp_path)
    assert entry.newer and "Upgrade Keepstep" in entry.problem
    os.utime(newer / "manifest.json", (1, 1))
    save(tmp_path, 2)
    prune(tmp_path, 1)
    assert newer.exists()


def test_nothing_is_deleted_that_keepstep_did_not_write(tmp_path):
    first, second, third = (save(tmp_path, step) for step in (1, 2, 3))
    shutil.copytree(first, tmp_path / "best")
    second.rename(tmp_path / "step-000000002-pinned")
    (tmp_path / "latest").symlink_to(third)
    for name in (
        "step-000000004-a-g0/rank-0.json",
        "other/manifest.json",
        f"{first.name}/model.pt",
        "notes.txt",
    ):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("{}")
    theirs = {file for file in tmp_path.rglob("*") if first not in file.parents} | {first / "model.pt"}
    prune(tmp_path, 1)
    discard_incomplete(tmp_path)
    for name in ("best", "latest", "other"):
        discard(tmp_path, name)
    assert set(tmp_path.rglob("*")) == theirs
    assert steps(tmp_path) == [3, 2, 1]
    assert load(tmp_path / "best")["weight"][0] == 1


def test_running_job_keeps_its_checkpoints_from_another_job(tmp_path):
    with contextlib.closing(hold(tmp_path, "a")):
        with contextlib.closing(hold(tmp_path, "b")):
            hold(tmp_path, "b").close()  # a second agent of that job
            assert other_runs(tmp_path, "a") == ["b"]
            save(tmp_path, 1, run="b")
            unfinished = tmp_path / "step-000000002-b-g0"
            write_part(unfinished, part_of(0, 2, {}, step=2))
            for step in (7, 8):
                save(tmp_path, step, run="a")
            prune(tmp_path, 1, run="a")
            discard_incomplete(tmp_path, run="a")
            write_part(unfinished, part_of(1, 2, {}, step=2))
            commit(unfinished, 2, step=2)
            assert (steps(tmp_path, run="a"), steps(tmp_path, run="b")) == ([8], [2, 1])
        assert other_runs(tmp_path, "a") == []
        prune(tmp_path, 1, run="a")
    assert os.listdir(tmp_path) == [unfinished.name]


@pytest.mark.parametrize(
    ("nan_steps", "kept"),
    [({4, 5, 6}, [6, 3, 2, 1]), ({2, 3, 4, 5, 6}, [6, 5, 1]), (range(7), [6, 5, 4]), ({2, 3}, [6, 5, 4])],
)
def test_checkpoints_with_nan_displace_no_others(tmp_path, nan_steps, kept):
    for step in range(1, 7):
        shard = torch.tensor([torch.inf, -torch.inf, torch.nan if step in nan_steps else 0])
        save(tmp_path, step, [{"weight": shard}, {"mask": torch.tensor(torch.nan)}], run=f"run{step}")
        prune(tmp_path, 3)
    assert steps(tmp_path) == kept


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float64, torch.complex64])
def test_single_nan_marks_a_checkpoint(tmp_path, dtype):
    weight = torch.ones(10_001, dtype=dtype)
    weight[5000] = torch.nan
    save(tmp_path, 1, [{"weight": weight[:0]}, {"weight": weight}])
    assert list_checkpoints(tmp_path)[0].has_nan


def test_abandoning_preserves_the_newest_checkpoint_without_nan(tmp_path):
    save(tmp_path, 1)
    save(tmp_path, 2, [{"weight": torch.tensor(torch.nan)}])
    abandon(tmp_path)
    save(tmp_path, 3)
    prune(tmp_path, 1)
    assert steps(tmp_path) == [3, 1]
