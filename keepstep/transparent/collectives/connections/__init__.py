"""Runs collectives on one generation's inner groups, and agrees on their replay. Start with `dispatcher`.

Tests: `tests/unit/transparent/collectives/` and `tests/transparent/test_collectives.py`.
"""
