"""The agent's connection to the controller, and its part in controller failover.

Tests: `tests/unit/agent/control/`.
"""
