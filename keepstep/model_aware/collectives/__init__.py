"""Process groups that abort the step when a peer is lost, so that it can be retried.

Tests: `tests/unit/model_aware/collectives/`.
"""
