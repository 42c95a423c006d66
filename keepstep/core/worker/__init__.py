"""The recovery protocol as one worker runs it.

Tests: `tests/unit/core/worker/` and `tests/model/`.
"""
