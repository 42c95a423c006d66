"""`keepstep checkpoint` lists, verifies and exports checkpoints without a job."""

import dataclasses
import json
import tracemalloc

import pytest
import torch
from safetensors import safe_open
from safetensors.torch import load_file

from keepstep.checkpoint import writer
from keepstep.checkpoint.pieces import Piece, ShardPosition
from keepstep.cli.main import run
from keepstep.ledger.checkpoints import commit, hold

WEIGHT = torch.arange(3 * 5 * 7, dtype=torch.bfloat16).view(3, 5, 7)


def save(directory, step, ranks):
    facts = {"step": step, "lineage": "ab", "world_size": len(ranks), "mode": "transparent"}
    for rank, pieces in enumerate(ranks):
        writer.write_part(
            directory / f"step-{step}", writer.CheckpointPart(rank=rank, pieces=pieces, **facts)
        )
    commit(directory, f"step-{step}", job="j", **facts)
    return directory / f"step-{step}"


def whole(tensor, *path):
    return Piece(".".join(path), tensor, (path,))


def shard(rank, dim):
    parts = WEIGHT.chunk(2, dim)
    offsets = tuple(rank * parts[0].shape[dim] * (axis == dim) for axis in range(3))
    paths = (("model", "weight"), ("model", "tied"))
    return Piece("weight", parts[rank], paths, position=ShardPosition((3, 5, 7), offsets, 0))


def checkpoint(*arguments):
    return run(["checkpoint", *map(str, arguments)])


def damage(path):
    file = next(path.glob("*.distcp"))
    file.write_bytes(file.read_bytes()[::-1])
    return file


@pytest.mark.parametrize("dim", range(3))
def test_export_joins_the_newest_shards(tmp_path, dim):
    save(tmp_path, 1, [[whole(-WEIGHT, "model", "weight")]])
    rest = {"count": torch.tensor(7), "mask": WEIGHT > 9}
    save(
        tmp_path,
        2,
        [[shard(rank, dim), *(whole(rest[key], "model", key) for key in rest)] for rank in (0, 1)],
    )
    assert checkpoint("export", tmp_path, tmp_path / "out") == 0
    expected = {"weight": WEIGHT, "tied": WEIGHT, **rest}
    torch.testing.assert_close(load_file(tmp_path / "out/model.safetensors"), expected, rtol=0, atol=0)


def test_optimizer_state_is_exported_on_request(tmp_path):
    path = save(
        tmp_path, 1, [[whole(WEIGHT, "../net", "w"), whole(-WEIGHT, "adam", "state", "w", "exp_avg")]]
    )
    assert checkpoint("export", path, tmp_path / "weights") == 0
    assert [file.name for file in (tmp_path / "weights").iterdir()] == ["..%2Fnet.safetensors"]
    assert checkpoint("export", path, tmp_path / "all", "--optimizer") == 0
    assert load_file(tmp_path / "all/adam.safetensors")["state.w.exp_avg"].equal(-WEIGHT)


def test_export_names_the_tensors_that_are_not_whole(tmp_path, capsys):
    first = [shard(0, 0), whole(WEIGHT, "model", "mean"), whole(torch.empty(0), "model", "flat")]
    path = save(tmp_path, 1, [first, [whole(-WEIGHT, "model", "mean")]])
    assert checkpoint("export", path, tmp_path / "out") == 0
    errors = capsys.readouterr().err
    assert (
        "model.tied, are left out" in errors
        and "model.flat, are empty" in errors
        and "model.mean, differ" in errors
    )
    assert load_file(tmp_path / "out/rank_1.model.safetensors")["mean"].equal(-WEIGHT)


def test_export_names_a_stage_that_is_missing_or_incomplete(tmp_path, capsys):
    half = dataclasses.replace(shard(0, 0), position=ShardPosition((3, 5, 7), (0, 0, 0), 1))
    first = [whole(WEIGHT, "model", "weight"), whole(WEIGHT, "optimizer", "params", "0")]
    path = save(tmp_path, 1, [first, [half], [Piece("mirror", WEIGHT)]])
    assert checkpoint("export", path, tmp_path / "out") == 0
    assert "tensors of rank 2 are missing" in capsys.readouterr().err
    metadata = safe_open(tmp_path / "out/model.safetensors", "pt").metadata()
    assert json.loads(metadata["left_out"]) == ["model.tied", "model.weight"]
    assert json.loads(metadata["unnamed"]) == ["optimizer.params.0"]


@pytest.mark.slow
def test_export_holds_few_data_files_at_once(tmp_path, monkeypatch):
    monkeypatch.setattr(writer, "FILE_BYTES", 1 << 20)
    path = save(
        tmp_path, 1, [[whole(torch.full((1 << 17,), layer), "model", str(layer)) for layer in range(32)]]
    )
    assert checkpoint("export", path, tmp_path / "imports") == 0
    tracemalloc.start()
    try:
        assert checkpoint("export", path, tmp_path / "out") == 0
        assert tracemalloc.get_traced_memory()[1] < 16 << 20
    finally:
        tracemalloc.stop()


def test_failed_export_changes_no_file(tmp_path):
    path = save(tmp_path, 1, [[whole(WEIGHT, "model", "w")]])
    (tmp_path / "model.safetensors").write_text("mine")
    assert (
        checkpoint("export", path, tmp_path) == 2 and (tmp_path / "model.safetensors").read_text() == "mine"
    )
    damage(path)
    assert checkpoint("export", path, tmp_path / "out") == 1 and not list((tmp_path / "out").iterdir())


def test_verify_names_the_damaged_file(tmp_path, capsys):
    old, new = (save(tmp_path, step, [[whole(WEIGHT, "model", "w")]]) for step in (1, 2))
    file = damage(new)
    assert checkpoint("verify", tmp_path) == 1
    assert capsys.readouterr().out == f"step-2: {file} does not match its checksum\nstep-1: intact\n"
    assert checkpoint("verify", old) == 0


def test_list_follows_the_order_of_commits(tmp_path, capsys):
    assert checkpoint("list", tmp_path) == checkpoint("list", tmp_path / "absent") == 2
    for step in (9, 4):
        save(tmp_path, step, [[whole(WEIGHT, "model", "w")]])
    assert checkpoint("list", tmp_path, "--json") == 0
    assert [entry["step"] for entry in json.loads(capsys.readouterr().out)] == [4, 9]
    assert checkpoint("list", tmp_path) == 0
    assert capsys.readouterr().out.startswith("step-4: step 4, 1 rank, transparent")


@pytest.mark.parametrize("fault", ["corrupt", "no manifest", "no manifest or marker"])
def test_every_command_names_a_checkpoint_that_a_resume_ignores(tmp_path, capsys, fault):
    _, new = (save(tmp_path, step, [[whole(WEIGHT, "model", "w")]]) for step in (1, 2))
    best = new.rename(tmp_path / "best")
    (best / "manifest.json").write_text("")
    if fault != "corrupt":
        (best / "manifest.json").unlink()
    if "marker" in fault:
        (best / ".keepstep-step-2").unlink()
    assert checkpoint("verify", best) == 1
    capsys.readouterr()
    assert checkpoint("verify", tmp_path) == 1 and "best: " in capsys.readouterr().out
    assert checkpoint("list", tmp_path) == 0 and "best: " in capsys.readouterr().out
    assert checkpoint("export", tmp_path, tmp_path / "out") == 0 and "skipped best" in capsys.readouterr().err


def test_incomplete_checkpoint_passes_only_while_its_job_runs(tmp_path, capsys):
    (tmp_path / "step-000000002-abc123-g0").mkdir()
    running, other = hold(tmp_path, "abc123"), hold(tmp_path, "def456")
    assert checkpoint("verify", tmp_path) == 0 and "a running job" in capsys.readouterr().out
    running.close()
    assert checkpoint("verify", tmp_path) == 1 and "incomplete" in capsys.readouterr().out
    other.close()


def test_verify_ignores_the_checkpoints_of_other_programs(tmp_path):
    save(tmp_path, 1, [[whole(WEIGHT, "model", "w")]])
    (tmp_path / "own").mkdir()
    for name in ("manifest.json", ".metadata", "__0_0.distcp"):
        (tmp_path / "own" / name).touch()
    assert checkpoint("verify", tmp_path) == 0


def test_export_says_that_a_checkpoint_was_abandoned(tmp_path, capsys):
    (save(tmp_path, 1, [[whole(WEIGHT, "model", "w")]]) / "ABANDONED").touch()
    assert checkpoint("export", tmp_path, tmp_path / "out") == 0 and "abandoned in" in capsys.readouterr().err
