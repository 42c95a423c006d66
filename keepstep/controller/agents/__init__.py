"""The controller's connections to its agents.

Tests: `tests/unit/controller/agents/`.
"""
