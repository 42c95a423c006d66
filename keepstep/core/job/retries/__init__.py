"""Rules of both modes for failures in which no process dies: exceptions, NaN and recoveries that fail.

Tests: `tests/unit/core/job/retries/`.
"""
