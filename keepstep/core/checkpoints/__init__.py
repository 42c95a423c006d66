"""The checkpoint types and barrier values that the controller, agents and workers share.

Tests: `tests/unit/core/job/checkpointing/` and `tests/unit/core/job/test_resuming.py`.
"""
