"""Decides where the bytes of every tensor come from in a recovery: the snapshot, a replica or the warm-up.

Tests: `tests/unit/transparent/tensors/` and `tests/transparent/test_tensors.py`.
"""

from __future__ import annotations

from keepstep.transparent.tensors.findings import Alone, NoReplica, Unshared
from keepstep.transparent.tensors.reports import StateReports
from keepstep.transparent.tensors.state import TensorState, install

__all__ = ["Alone", "NoReplica", "StateReports", "TensorState", "Unshared", "install"]
