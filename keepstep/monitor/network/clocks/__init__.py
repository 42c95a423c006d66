"""Estimates the offset and drift of every clock from probe timestamps.

Tests: `tests/unit/monitor/network/clocks/`.
"""
