"""Reconnect after a failure or for a migration, promote a spare and restore its state.

Tests: `tests/unit/model_aware/recovery/` and `tests/integration/recovery/`.
"""
