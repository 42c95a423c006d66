"""Detect training steps that recovery does not support.

Tests: `tests/unit/model_aware/validation/` and `tests/integration/training/test_unsupported.py`.
"""
