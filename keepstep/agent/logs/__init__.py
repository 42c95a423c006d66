"""Store, index, merge and display worker logs.

Tests: `tests/unit/agent/logs/`.
"""
