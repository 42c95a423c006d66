"""A worker's connections to its own agent and to those of other nodes. Start with `agent_client.py`.

Tests: `tests/unit/worker/process/connections/`.
"""
