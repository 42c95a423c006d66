"""The controller's state: membership, generations, nodes, incidents and configuration.

Tests: `tests/unit/core/state/`.
"""
