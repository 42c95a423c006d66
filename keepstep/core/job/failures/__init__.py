"""Respond to lost workers, agents and nodes, and to the health policy's decisions.

Tests: `tests/unit/core/job/failures/`.
"""
