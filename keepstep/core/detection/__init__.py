"""Detect hangs, deadlocks, missing heartbeats and stragglers.

Tests: `tests/unit/core/detection/`.
"""
