"""No disturbance that ends costs a step or the job, at whatever moment of the controller's commits it ends."""

from collections import Counter

import pytest

from keepstep.core.job.suspicions import confirmation, silence
from keepstep.sim.invariants import Violation
from tests.sim.disturbances import KINDS, DisturbedCluster

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.mark.parametrize(
    "seeds", [range(400), pytest.param(range(400, 3000), marks=pytest.mark.extended)], ids=["few", "many"]
)
def test_no_step_is_lost(seeds):
    seen = Counter()
    for seed in seeds:
        cluster = DisturbedCluster(seed)
        try:
            cluster.run()
        except Violation as violation:
            pytest.fail(f"{violation}\nrepeat with: python -m tests.sim.disturbances {seed}")
        seen.update(cluster.kinds)
        seen.update(entry.body["resolution"] for entry in cluster.ledger if entry.kind == "incident_closed")
    assert seen.keys() >= {*KINDS, "rebuilt", "same_map"}


@pytest.mark.extended
@pytest.mark.parametrize(
    ("module", "name", "replacement"),
    [
        (silence, "why_not_lossless", lambda *_: None),
        (silence, "confirm", lambda state, due, *_: due),
        (confirmation, "_interrupt_others", lambda *_: False),
    ],
    ids=["the copies", "the second look", "the interrupts"],
)
def test_invariant_fails_without(monkeypatch, module, name, replacement):
    monkeypatch.setattr(module, name, replacement)
    with pytest.raises(Violation, match=r"a disturbance has|goes back from published"):
        all(DisturbedCluster(seed).run() for seed in range(3000))
