"""Detect state that a training loop carries between iterations without registering it.

Tests: `tests/unit/model_aware/unregistered/` and `tests/integration/training/test_unregistered_state.py`.
"""
