"""Start, serve and clean up the worker processes of a node.

Tests: `tests/unit/agent/workers/` and `tests/integration/agent/`.
"""
