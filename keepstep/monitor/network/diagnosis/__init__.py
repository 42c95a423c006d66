"""Attributes loss and delay to links and switches.

Tests: `tests/unit/monitor/network/diagnosis/`.
"""
