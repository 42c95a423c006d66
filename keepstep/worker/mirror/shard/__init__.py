"""Describes a rank's state as the plain tensors and values that a mirror holds, in both modes.

Start with `shard.py`.

Tests: `tests/unit/worker/mirror/`.
"""
