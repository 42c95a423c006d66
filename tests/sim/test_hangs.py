"""After any hang, the job commits a step or ends within the manual's bound."""

import pytest

from keepstep.core.job import decisions, machine
from keepstep.core.job.suspicions import timeouts
from keepstep.sim.invariants import Violation
from tests.sim.hangs import IN_SCRIPT, KINDS, HangingCluster

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def run(seed, kinds=KINDS):
    cluster = HangingCluster(seed, kinds=kinds)
    try:
        return cluster, cluster.run()
    except Violation as violation:
        pytest.fail(
            f"{violation}\nrepeat with: python -m tests.sim.hangs {seed} {' '.join(map(repr, kinds))}"
        )


@pytest.mark.parametrize(
    "seeds", [range(300), pytest.param(range(300, 3000), marks=pytest.mark.extended)], ids=["few", "many"]
)
def test_job_trains_or_ends(seeds):
    reasons = " ".join(run(seed)[1].reason for seed in seeds)
    for ending in ("have finished", "and the script failed", "has not helped", "failed to resume training"):
        assert ending in reasons


def test_single_hang_of_a_rank_costs_no_step():
    runs = [run(seed, ("script", "process")) for seed in range(120)]
    single = [(cluster, end) for cluster, end in runs if len(cluster.kinds) == 1]
    assert len(single) > 20
    for cluster, end in single:
        assert end.exit_code == 0 and not any(entry.body.get("steps_lost") for entry in cluster.ledger)


def ignore_timeouts_in_incidents(monkeypatch):
    monkeypatch.setattr(timeouts, "_is_undecided", lambda state: state.incident is None)


def replace_without_limit(monkeypatch):
    monkeypatch.setattr(timeouts, "_has_recurred", lambda *_: False)


def wait_for_restores_without_limit(monkeypatch):
    monkeypatch.setattr(machine, "judge_restores", lambda *_: None)
    monkeypatch.setattr(decisions, "restore_deadline_s", lambda _: None)


@pytest.mark.parametrize(
    ("mutate", "kinds"),
    [
        (ignore_timeouts_in_incidents, IN_SCRIPT),
        (replace_without_limit, IN_SCRIPT),
        (wait_for_restores_without_limit, ("every new process",)),
    ],
)
def test_invariant_fails_if_mutated(monkeypatch, mutate, kinds):
    mutate(monkeypatch)
    with pytest.raises(Violation, match="no step and no end"):
        all(HangingCluster(seed, kinds=kinds).run() for seed in range(100))
