"""The controller's rules for a job's launch: its first ranks, its size and the fallback to no protection.

Start with `first_start.py`.

Tests: `tests/unit/core/job/launch/`.
"""
