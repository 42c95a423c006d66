"""The controller's rules for the end of a job, and for ranks that leave too early.

Start with `shutdown.py`.

Tests: `tests/unit/core/job/ending/`.
"""
