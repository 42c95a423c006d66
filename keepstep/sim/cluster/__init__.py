"""The seeded cluster: simulated agents, workers and faults around the production state machines.

Start with `cluster.py`, which runs a scenario of `scenario.py`.

Tests: `tests/sim/` and `tests/scenarios/`.
"""
