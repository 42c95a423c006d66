"""Single collectives and the log that keeps them for a replay. Start with `log`.

Tests: `tests/unit/transparent/collectives/` and `tests/transparent/test_collectives.py`.
"""
