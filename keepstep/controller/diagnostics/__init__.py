"""Collect diagnostics from the nodes: incidents, stalls, logs and bandwidth.

Tests: `tests/unit/controller/diagnostics/`.
"""
