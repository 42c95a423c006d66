"""A save needs neither hard links nor exclusive creation across nodes."""

import errno
import os

import pytest
import torch

from keepstep.checkpoint import data_files, layout, signing, writer
from keepstep.checkpoint.manifest import CheckpointError, problems_of
from tests.support.checkpoints import commit, load, part_of

WEIGHTS = {"weight": torch.arange(5.0)}


@pytest.fixture
def buckets(file_server):
    return [file_server.mount(name, private_until_close=True, hard_links=False).path for name in "ab"]


def write(folder, rank):
    writer.write_part(folder / "step-5", part_of(rank, 2, WEIGHTS))


def before_next_call(monkeypatch, owner, name, interruption):
    original = getattr(owner, name)

    def interrupted(*arguments):
        monkeypatch.setattr(owner, name, original)
        interruption()
        return original(*arguments)

    monkeypatch.setattr(owner, name, interrupted)


def assert_intact(path):
    commit(path, 2)
    assert problems_of(path, lambda size: None) == []
    assert all(torch.equal(load(path, rank, 2)["weight"], WEIGHTS["weight"]) for rank in range(2))


@pytest.mark.slow
def test_replicas_that_both_create_a_file_save_it(buckets, monkeypatch):
    before_next_call(monkeypatch, data_files, "write_tensors", lambda: write(buckets[1], 1))
    write(buckets[0], 0)
    assert_intact(buckets[0] / "step-5")


@pytest.mark.slow
def test_claim_that_is_refused_at_its_close_is_lost(buckets, monkeypatch):
    before_next_call(monkeypatch, os, "close", (buckets[1] / "claim").touch)
    assert not layout.claim(buckets[0] / "claim")


def test_stale_handle_without_another_writer_fails_the_save(tmp_path, monkeypatch):
    def fail():
        raise OSError(errno.ESTALE, "Stale file handle")

    before_next_call(monkeypatch, data_files, "write_tensors", fail)
    write(tmp_path, 0)
    with pytest.raises(CheckpointError, match="no rank finished writing"):
        write(tmp_path, 1)


def test_ranks_that_both_get_every_claim_write_equal_files(tmp_path, monkeypatch):
    path = tmp_path / "step-5"
    write(tmp_path, 0)
    next(path.glob("*.distcp")).unlink()
    write(tmp_path, 1)
    draft = (path / layout.DRAFT).read_bytes()
    monkeypatch.setattr(layout, "claim", lambda path: True)
    before_next_call(monkeypatch, layout, "sync", lambda: writer.complete_if_last(path, 2, 1))
    writer.complete_if_last(path, 2, 0)
    assert (path / layout.DRAFT).read_bytes() == draft
    assert_intact(path)


def test_writers_of_one_file_that_differ_fail_the_save(tmp_path, monkeypatch):
    write(tmp_path, 0)
    next(tmp_path.glob("*/*.distcp")).unlink()
    original = data_files.write_tensors
    monkeypatch.setattr(data_files, "write_tensors", lambda file, _: original(file, [torch.zeros(5)]))
    with pytest.raises(CheckpointError, match="different bytes"):
        write(tmp_path, 1)


def test_key_is_not_replaced_by_a_node_that_has_cached_its_absence(file_server):
    client = file_server.mount("node", cache_s=600).path
    assert not (client / signing.KEY_FILE).exists()
    signing.create_key(file_server.root)
    key = signing.signing_key(file_server.root, {})
    signing.create_key(client)
    assert signing.signing_key(file_server.root, {}) == key


def test_key_is_created_without_links_once_there_is_room(file_server):
    client = file_server.mount("node", hard_links=False)
    client.fail(["write"], errno.EDQUOT)
    with pytest.raises(OSError, match="quota"):
        signing.create_key(client.path)
    client.resume()
    signing.create_key(client.path)
    assert len(signing.signing_key(file_server.root, {})) == 32
