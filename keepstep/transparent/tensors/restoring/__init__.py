"""Transparent mode: a replacement gets its tensors from its snapshot, a replica or a mirror.

Start with `restore.py`.

Tests: `tests/unit/transparent/tensors/restoring/` and `tests/unit/transparent/tensors/test_recovery.py`.
"""
