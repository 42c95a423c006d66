"""After any sequence of deaths, drains, repairs and requeues, a job gets its spares back."""

import pytest

from keepstep.core.job import decisions, status
from keepstep.core.job.failures import node_failure
from keepstep.core.scheduling import replenishment
from keepstep.sim.invariants import Violation
from tests.sim.pool import Pool, Slurm

SEEDS = 100

pytestmark = pytest.mark.slow


def run_seeds(folder):
    for seed in range(SEEDS):
        try:
            Pool(seed, folder / str(seed)).run()
        except Violation as violation:
            raise Violation(f"seed {seed}: {violation}") from None


def test_job_gets_its_spares_back(tmp_path):
    run_seeds(tmp_path)
    assert len(list(tmp_path.iterdir())) > SEEDS / 10, "too few seeds exclude a machine to be meaningful"


def takes_steps_as_signs_of_life(state, node, now_s):
    node.progress_s = now_s if state.incident is None else node.progress_s
    node.since_s = max(node.since_s, 0.0)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("owner", "name", "mutant", "finding"),
    [
        (node_failure, "_update_suspect", takes_steps_as_signs_of_life, "spares back"),
        (decisions, "_stop_drained_spares", lambda state: None, "spares back"),
        (replenishment, "HEALTHY_NODE_WAIT_S", float("inf"), "spares back"),
        (Slurm, "set_excluded_nodes", lambda *_: None, "spares back"),
        (status, "UNAVAILABLE", "warm", "counts spare"),
    ],
    ids=["dead spare node", "drained spare", "repaired node", "queued request", "status"],
)
def test_mutant_is_detected(owner, name, mutant, finding, monkeypatch, tmp_path):
    monkeypatch.setattr(owner, name, mutant)
    with pytest.raises(Violation, match=finding):
        run_seeds(tmp_path)
