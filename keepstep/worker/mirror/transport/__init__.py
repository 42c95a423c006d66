"""Carries entries between a worker and the agent that holds its mirror, in both modes.

Start with `uplink.py`, and then `client.py`.

Tests: `tests/unit/worker/mirror/transport/`.
"""
