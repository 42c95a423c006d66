"""Decide when to save a checkpoint, including the last one before a stop.

Tests: `tests/unit/core/job/checkpointing/`.
"""
