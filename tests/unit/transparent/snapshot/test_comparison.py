"""Which objects of two images can stand for each other."""

import collections
import posix

import pytest

from keepstep.transparent.snapshot import Heap
from keepstep.transparent.snapshot.images.comparison import alike, pairs
from tests.unit.transparent.snapshot.driver import InlineStorages


def image_of(value):
    heap = Heap(InlineStorages(), isolated=True)
    assert not heap.capture([], {"value": value}).problems
    return heap.image()


def are_alike(left, right):
    """Return whether the values of two images are alike."""
    [pair] = [pair for pair in pairs(left, right) if pair.label == ("key", "value")]
    return alike(left.table[pair.left], right.table[pair.right])


@pytest.mark.parametrize(
    ("left", "right", "expected"),
    [([1], [2], True), ([1], collections.deque([1]), False), (posix.getpid, posix.getppid, False)],
)
def test_objects_are_alike_only_under_one_name(left, right, expected):
    assert are_alike(image_of(left), image_of(right)) == expected


def test_native_function_is_alike_although_only_one_process_has_patched_it(monkeypatch):
    """W&B replaces `sys.exit` in a rank, but not in a warm-up."""
    original = posix.getpgrp
    unpatched = image_of(original)
    monkeypatch.setattr(posix, "getpgrp", lambda: original())
    assert are_alike(image_of(original), unpatched)
    assert not are_alike(image_of(original), image_of(posix.getppid))
