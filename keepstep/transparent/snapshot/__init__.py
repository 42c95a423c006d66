"""Snapshots of a rank's Python stack and heap: capture, encoding, comparison and restore."""

from keepstep.transparent.snapshot.heap import Heap
from keepstep.transparent.snapshot.image import Image, Snapshot, decode, differences
from keepstep.transparent.snapshot.rules import KeepOwn, Rule, UncopyableError, register_rule
from keepstep.transparent.snapshot.storages import StorageStore

__all__ = [
    "Heap",
    "Image",
    "KeepOwn",
    "Rule",
    "Snapshot",
    "StorageStore",
    "UncopyableError",
    "decode",
    "differences",
    "register_rule",
]
