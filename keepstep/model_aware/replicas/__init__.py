"""Verify that ranks which serve as replicas of each other hold equal state.

Tests: `tests/unit/model_aware/replicas/` and `tests/integration/recovery/test_replica_divergence.py`.
"""
