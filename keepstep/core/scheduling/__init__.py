"""Decisions about schedulers and migrations that need no job state.

Tests: `tests/unit/core/scheduling/`.
"""
