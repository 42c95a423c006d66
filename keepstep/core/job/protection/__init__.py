"""Decide where each rank's copies are kept, and whether a failure would be recovered.

Tests: `tests/unit/core/job/protection/`.
"""
