"""Mirrors in transparent mode: feeding them at commit points, and restoring a rank from one.

Tests: `tests/unit/transparent/takeover/test_recovery.py`, `tests/transparent/test_mirrors.py` and
`tests/cuda/test_mirror_checks.py`.
"""
