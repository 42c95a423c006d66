"""Carries entries between a worker and the agent that holds its mirror, in both modes.

Start with `uplink.py`, and then `client.py`. The tests are in `tests/unit/worker/mirror/transport/`.
"""
