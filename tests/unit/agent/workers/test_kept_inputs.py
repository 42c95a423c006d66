"""The agent keeps a rank's data files for as long as a replacement could need them, and no longer."""

import os
import resource

import pytest

from keepstep import clock
from keepstep.agent.workers.kept_inputs import ORPHAN_TIMEOUT_S, KeptInputs
from keepstep.wire.messages import HeldInput, InputsHeld, kept_input_name


class Node:
    def __init__(self, folder):
        self.folder = folder
        self.segments = folder / "segments"
        self.segments.mkdir()
        self.alive = {0, 1}
        self.kept = KeptInputs(lambda: self.segments, lambda worker: worker in self.alive)

    def file(self, name):
        path = self.folder / name
        path.write_text(name)
        found = path.stat()
        return HeldInput(found.st_size, found.st_mtime_ns, found.st_ino, str(path))

    def hold(self, rank, *files, worker=None):
        self.kept.request(InputsHeld(worker=rank if worker is None else worker, rank=rank, files=files))
        self.check()

    def check(self, later_s=0.0):
        self.kept.keep_only(self.kept.wanted(clock.running_s() + later_s))

    def texts(self):
        return sorted(link.read_text() for link in self.segments.iterdir())


@pytest.fixture
def node(tmp_path):
    descriptors = len(os.listdir("/proc/self/fd"))
    node = Node(tmp_path)
    yield node
    node.kept.keep_only({})
    assert len(os.listdir("/proc/self/fd")) == descriptors


def test_removed_file_stays_readable_until_no_rank_holds_it(node):
    file = node.file("tokens")
    node.hold(0, file)
    node.hold(1, file)
    os.remove(file.location)
    node.hold(0)
    link = node.segments / kept_input_name(file.size_bytes, file.modified_ns, file.inode)
    assert link.read_text() == "tokens"
    node.hold(1)
    assert node.texts() == []


def test_replacement_takes_over_a_file_that_it_cannot_name(node):
    file = node.file("tokens")
    node.hold(0, file)
    os.remove(file.location)
    node.alive = {2}
    node.check(ORPHAN_TIMEOUT_S - 10)
    node.hold(0, file, worker=2)
    node.check(2 * ORPHAN_TIMEOUT_S)
    assert node.texts() == ["tokens"]


def test_files_of_a_rank_that_has_left_are_released(node):
    node.hold(0, node.file("left"))
    node.hold(1, node.file("stays"))
    node.alive = {1}
    node.check(ORPHAN_TIMEOUT_S + 10)
    assert node.texts() == ["stays"]


def test_newer_file_at_the_path_is_not_kept(node):
    old, new = node.file("old"), node.file("new")
    os.replace(new.location, old.location)
    node.hold(0, old)
    assert node.texts() == []


def test_link_comes_back_after_a_cleanup(node):
    file = node.file("tokens")
    node.hold(0, file)
    os.remove(file.location)
    next(node.segments.iterdir()).unlink()
    node.hold(0, file)
    assert node.texts() == ["tokens"]


def test_most_descriptors_are_left_to_the_agent(node, monkeypatch):
    monkeypatch.setattr(resource, "getrlimit", lambda _: (8, 8))
    node.hold(0, *map(node.file, "abc"))
    assert node.texts() == ["a", "b"]
