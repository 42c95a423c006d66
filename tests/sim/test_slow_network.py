"""Failures while mirrors move between the network and their own nodes."""

import pytest

from keepstep.sim.invariants import Violation
from tests.sim.slow_network import SlowCluster


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("seeds", [range(24), pytest.param(range(24, 400), marks=pytest.mark.extended)])
def test_only_a_lost_host_costs_steps_while_mirrors_move(seeds: range) -> None:
    refusals = rebuilds = 0
    for seed in seeds:
        cluster = SlowCluster(seed)
        try:
            cluster.run()
        except Violation as violation:
            pytest.fail(f"{violation}\nrepeat with: python -m tests.sim.slow_network {seed}")
        refusals += bool(cluster.refusals)
        rebuilds += any("rebuilt_from_mirrors" in entry.body for entry in cluster.ledger)
    assert min(refusals, rebuilds) >= len(seeds) / 4, "the scenarios are too easy to be meaningful"
