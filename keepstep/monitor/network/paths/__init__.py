"""Finds the links and switches that each probe flow crosses.

Tests: `tests/unit/monitor/network/paths/`.
"""
