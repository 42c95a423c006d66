"""The training loop and its commit barrier.

Tests: `tests/unit/model_aware/loop/`, `tests/integration/recovery/test_failures.py` and
`tests/integration/training/`.
"""
