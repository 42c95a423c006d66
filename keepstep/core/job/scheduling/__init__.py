"""Assign ranks to workers: spare checks, migration, backfill jobs and preemption.

Tests: `tests/unit/core/job/scheduling/`.
"""
