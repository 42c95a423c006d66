"""Snapshots of a rank's Python stack and heap: capture, encoding, comparison and restore.

Tests: `tests/unit/transparent/snapshot/` and `tests/transparent/test_heap.py`.
"""

from keepstep.transparent.snapshot.heap import Heap
from keepstep.transparent.snapshot.images.comparison import Difference, compare, differences
from keepstep.transparent.snapshot.images.image import Image, Snapshot, decode
from keepstep.transparent.snapshot.modules import is_user_module
from keepstep.transparent.snapshot.rules import KeepOwn, SnapshotRule, UncopyableError, register_rule
from keepstep.transparent.snapshot.storages import StorageStore

__all__ = [
    "Difference",
    "Heap",
    "Image",
    "KeepOwn",
    "Snapshot",
    "SnapshotRule",
    "StorageStore",
    "UncopyableError",
    "compare",
    "decode",
    "differences",
    "is_user_module",
    "register_rule",
]
