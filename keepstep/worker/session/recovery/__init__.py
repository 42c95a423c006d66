"""The steps of a recovery that both modes share, and the sources of a replacement's state.

Start with `recovery_steps.py`.

Tests: `tests/unit/model_aware/recovery/test_recovery.py`, `tests/integration/recovery/` and
`tests/cuda/test_transfer.py`.
"""
