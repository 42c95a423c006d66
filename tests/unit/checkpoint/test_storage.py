"""Parts are written once, read back exactly, and never decoded if they are damaged."""

import dataclasses
import errno
import os
import shutil
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from keepstep.checkpoint import data_files, layout, writer
from keepstep.checkpoint.background import BackgroundWriter
from keepstep.checkpoint.manifest import (
    MODEL_AWARE,
    TRANSPARENT,
    CheckpointError,
    DamagedError,
    IncompatibleError,
)
from keepstep.checkpoint.names import module_paths
from keepstep.checkpoint.pieces import Piece, ShardPosition, stage
from keepstep.checkpoint.reader import PartReader
from keepstep.checkpoint.writer import write_part
from keepstep.ledger.checkpoints import discard_incomplete, list_checkpoints
from tests.support.checkpoints import commit, flip_bit, load, part_of, save
from tests.support.disks import tiny_disk

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled")


def values(*shape, seed=0):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


def raw(tensor):
    return tensor.resolve_conj().reshape(-1).contiguous().view(torch.uint8).tolist()


def exported(path):
    dcp_to_torch_save(path, path.parent / "all.pt")
    return torch.load(path.parent / "all.pt")


def test_tensors_of_any_dtype_and_layout_are_read_back_exactly(tmp_path, monkeypatch):
    monkeypatch.setattr(writer, "FILE_BYTES", 100)
    tensors = {
        "channels_last": values(2, 3, 4, 5).to(memory_format=torch.channels_last),
        "slice": values(8, 8)[1::2, 2:],
        "conjugate": torch.complex(values(3), values(3, seed=1)).conj(),
        "bfloat16": values(5).bfloat16(),
        "float8": values(5).to(torch.float8_e4m3fn),
        "special": torch.tensor([float("nan"), -0.0, float("inf")]),
        "scalar": torch.tensor(3),
        "bool": torch.tensor([True, False]),
        "empty": torch.empty(0, 3),
        "parameter": nn.Parameter(values(2)),
    }
    path = save(tmp_path, 5, [tensors])
    assert len(list(path.glob("*.distcp"))) > 1
    for found in (load(path), exported(path)["model"]):
        assert found.keys() == tensors.keys()
        for name, tensor in tensors.items():
            assert (found[name].dtype, found[name].shape) == (tensor.dtype, tensor.shape), name
            assert raw(found[name]) == raw(tensor.detach()), name


def test_staged_tensors_do_not_follow_later_updates():
    weight = torch.zeros(3)
    (piece,) = stage({"weight": weight})
    weight += 1
    assert not piece.tensor.any()


def test_sparse_tensor_is_rejected_by_name():
    with pytest.raises(CheckpointError, match="momentum is not a dense tensor"):
        stage({"momentum": torch.eye(2).to_sparse()})


def test_concurrent_replicas_write_equal_tensors_once(tmp_path):
    weight, path, ranks = values(100_000), tmp_path / "step-5", range(4)
    parts = [part_of(rank, 4, {"weight": weight, "own": torch.tensor(rank)}) for rank in ranks]
    with ThreadPoolExecutor(4) as pool:
        written = list(pool.map(lambda part: write_part(path, part), parts))
    commit(path, 4)
    assert weight.nbytes < sum(written) < 1.1 * weight.nbytes
    assert sum(file.stat().st_size for file in path.iterdir()) < 1.1 * weight.nbytes
    for rank in ranks:
        found = load(path, rank, 4)
        assert torch.equal(found["weight"], weight) and found["own"] == rank


def test_equal_names_with_different_values_are_all_kept(tmp_path):
    stages = [{"weight": values(3, seed=rank // 2), "shared": values(2)} for rank in range(4)]
    path = save(tmp_path, 5, stages)
    for rank, tensors in enumerate(stages):
        assert torch.equal(load(path, rank, 4)["weight"], tensors["weight"])
    found = exported(path)
    assert found.keys() == {"model", "rank_2"}
    assert torch.equal(found["model"]["weight"], stages[0]["weight"])
    assert found["rank_2"]["model"].keys() == {"weight"}
    assert torch.equal(found["rank_2"]["model"]["weight"], stages[2]["weight"])


def test_tensor_with_a_missing_shard_is_not_exported(tmp_path):
    half = Piece("weight", values(2), (("model", "weight"),), position=ShardPosition((4,), (0,), 0))
    write_part(tmp_path / "step-5", dataclasses.replace(part_of(0, 1, {}), pieces=[half]))
    with pytest.raises(dcp.CheckpointException, match="Missing key"):
        dcp.load({"model": {"weight": torch.empty(4)}}, checkpoint_id=tmp_path / "step-5")


def test_module_paths_are_those_of_the_unwrapped_state_dict():
    model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2), nn.Linear(2, 2))
    model[2].weight = model[0].weight
    model.register_buffer("cache", torch.ones(1), persistent=False)
    model.module = nn.Linear(1, 1)
    expected = set(model.state_dict())
    model[0] = checkpoint_wrapper(model[0])
    wrapped = nn.DataParallel(model)
    assert {path for path, _ in module_paths("net", wrapped)} == {("net", key) for key in expected}


@pytest.mark.parametrize("damage", ["flip", "truncate", "extend", "delete", "pipe"])
@pytest.mark.parametrize("pattern", ["*.distcp", "rank-0.json", "rank-0.state", "manifest.json"])
def test_damaged_file_is_named_and_never_decoded(tmp_path, monkeypatch, pattern, damage):
    path = save(tmp_path, 5)
    (file,) = path.glob(pattern)
    data = file.read_bytes()
    file.unlink()
    if damage == "pipe":
        os.mkfifo(file)
    elif damage != "delete":
        file.write_bytes({"flip": data, "truncate": data[:-3], "extend": data + b"x"}[damage])
    if damage == "flip":
        flip_bit(file)
    monkeypatch.setattr(data_files, "decode_tensor", lambda *_: pytest.fail("decoded"))
    with pytest.raises(DamagedError, match=file.name):
        load(path)


def test_resuming_does_not_open_the_pickled_metadata_but_sha256sum_covers_it(tmp_path):
    path = save(tmp_path, 5)
    check = [shutil.which("sha256sum"), "--check", "--quiet", layout.SUMS]
    assert subprocess.run(check, cwd=path, check=False).returncode == 0
    (path / layout.DCP_METADATA).write_bytes(b"not a pickle")
    assert load(path)["weight"][0] == 5
    assert layout.DCP_METADATA in subprocess.run(check, cwd=path, capture_output=True, text=True).stdout


def test_other_world_size_or_mode_explains_how_to_load_the_weights(tmp_path):
    path = save(tmp_path, 5)
    with pytest.raises(IncompatibleError, match=r"by 1 ranks, but this job has 2.*checkpoint\.load"):
        PartReader(path, 1, world_size=2, mode=MODEL_AWARE)
    with pytest.raises(IncompatibleError, match=r"saved in model-aware mode.*checkpoint\.load"):
        PartReader(path, 0, world_size=1, mode=TRANSPARENT)


def test_parts_of_different_steps_never_form_a_checkpoint(tmp_path):
    write_part(tmp_path / "step-5", part_of(0, 2, {}, step=5))
    with pytest.raises(CheckpointError, match="rank 1 saved step 6, but rank 0 saved 5"):
        write_part(tmp_path / "step-5", part_of(1, 2, {}, step=6))
    with pytest.raises(CheckpointError, match="incomplete"):
        commit(tmp_path / "step-5", 2)


def test_file_that_its_claimant_never_finished_fails_the_checkpoint(tmp_path):
    tensors, path = {"weight": values(3)}, tmp_path / "step-5"
    layout.create(path)
    (path / data_files.file_name([data_files.content_digest(tensors["weight"])])).touch()
    with pytest.raises(CheckpointError, match="no rank finished writing"):
        write_part(path, part_of(0, 1, tensors))


def test_committed_checkpoint_and_foreign_directory_are_not_written_to(tmp_path):
    (tmp_path / "step-6").mkdir()
    (tmp_path / "step-6" / "notes.txt").touch()
    for path in (save(tmp_path, 5), tmp_path / "step-6"):
        before = set(path.iterdir())
        with pytest.raises(FileExistsError):
            write_part(path, part_of(0, 1, {}))
        assert set(path.iterdir()) == before


def test_every_file_is_on_disk_before_the_manifest_appears(tmp_path, monkeypatch):
    synced, fsync = {}, os.fsync

    def note(descriptor):
        status = os.fstat(descriptor)
        synced[status.st_ino] = (status.st_size, any(tmp_path.glob("*/manifest.json")))
        fsync(descriptor)

    monkeypatch.setattr(os, "fsync", note)
    path = save(tmp_path, 5, [{"weight": values(3)}] * 2)
    for file in path.iterdir():
        if size_bytes := file.stat().st_size:
            assert synced[file.stat().st_ino] == (size_bytes, False), file
    assert synced[path.stat().st_ino][1] and synced[tmp_path.stat().st_ino][1]


def test_kill_at_any_point_of_a_save_leaves_a_usable_checkpoint(tmp_path, monkeypatch):
    """A copy of the directory at each fsync is what a kill at that moment would leave."""
    live, copies, fsync = tmp_path / "live", [], os.fsync
    save(live, 5, [{"weight": values(3, seed=5)}] * 2)

    def copy(descriptor):
        copies.append(shutil.copytree(live, tmp_path / str(len(copies))))
        fsync(descriptor)

    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", copy)
        save(live, 6, [{"weight": values(3, seed=6)}] * 2)
    newest = []
    for directory in copies:
        discard_incomplete(directory)
        entries = list_checkpoints(directory)
        assert {entry.name for entry in entries} == set(os.listdir(directory))
        newest.append(entries[0].step)
        assert torch.equal(load(directory / entries[0].name, 1, 2)["weight"], values(3, seed=newest[-1]))
    assert newest == sorted(newest) and set(newest) == {5, 6}


def test_full_disk_is_reported_and_its_space_is_freed(tmp_path):
    with tiny_disk(tmp_path / "disk", "256k") as disk:
        previous = save(disk, 5)
        free_bytes, results, background = shutil.disk_usage(disk).free, [], BackgroundWriter()
        part = part_of(0, 1, {"weight": values(100_000)}, step=6)
        background.start(disk / "step-6", part, results.append)
        assert background.wait(60)
        assert results == [(0, os.strerror(errno.ENOSPC))]
        assert shutil.disk_usage(disk).free == free_bytes
        assert load(previous)["weight"][0] == 5
        save(disk, 7)


def test_background_write_returns_at_once_and_does_not_queue(tmp_path, monkeypatch):
    disk_responds, fsync, results, background = threading.Event(), os.fsync, [], BackgroundWriter()
    monkeypatch.setattr(os, "fsync", lambda descriptor: disk_responds.wait(60) and fsync(descriptor))
    for name in ("step-5", "step-6"):
        background.start(tmp_path / name, part_of(0, 1, {"weight": values(3)}), results.append)
    assert background.busy and not background.wait(0)
    disk_responds.set()
    assert background.wait(60) and not background.busy
    assert [result.error for result in results] == ["the previous checkpoint is still being written", None]
    commit(tmp_path / "step-5", 1)
