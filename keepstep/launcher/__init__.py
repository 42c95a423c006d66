"""Run a controller and an agent for `keepstep run`, `keepstep controller` and `keepstep agent`.

Start with `head.py`, which runs the controller and, optionally, its node's agent. `node.py` runs the agent on
every other node.

Tests: `tests/unit/launcher/` and `tests/integration/launch/`.
"""
