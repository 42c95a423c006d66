"""Collect stacks, flight recorder entries and host readings for an incident.

Tests: `tests/unit/agent/diagnostics/`.
"""
