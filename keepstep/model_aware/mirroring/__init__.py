"""Mirror a rank that has no replica, and rebuild it from its mirror.

Tests: `tests/unit/model_aware/mirroring/` and `tests/integration/recovery/test_mirrors.py`.
"""
