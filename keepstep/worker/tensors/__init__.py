"""Tensor bytes, checksums, shards and generator state, and the serialization of values that contain tensors.

Tests: `tests/unit/worker/tensors/`.
"""
