"""Sample workers and report those that died, hang or slow down.

Tests: `tests/unit/agent/watchdog/` and `tests/integration/agent/test_agent_suspects.py`.
"""
