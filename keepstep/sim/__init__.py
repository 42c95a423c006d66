"""A deterministic cluster simulator that runs the production state machines with seeded fault injection.

Start with `cluster/cluster.py`, which runs a scenario of `cluster/scenario.py` and checks `invariants.py`.
`fleet.py` and `replay.py` run only the controller, for large jobs and recorded failures.

Tests: `tests/sim/` and `tests/scenarios/`.
"""
