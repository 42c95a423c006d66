"""The per-node agent, which starts and monitors workers and holds the state that must outlive them.

Start with `agent.py`, which connects the controller to the node's workers. `workers/` starts and ends them,
`watchdog/` detects hangs, and `peers/` serves other nodes.

Tests: `tests/unit/agent/` and `tests/integration/agent/`.
"""
