"""Services for other nodes: state backups, mirrors, replay logs and probes.

Tests: `tests/unit/agent/peers/` and `tests/integration/multi_agent/test_node_loss.py`.
"""
