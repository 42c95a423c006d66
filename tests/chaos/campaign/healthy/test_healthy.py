"""Short jobs of the healthy profile, its plans and its checks. `make soak-healthy` runs the whole."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from itertools import product

import pytest

from tests.chaos.campaign.healthy.plan import CPU_JOBS, Disturbance, HealthyJobPlan, draw
from tests.chaos.campaign.healthy.run import HealthyCampaign, why_harmed

JOBS = {
    HealthyJobPlan("network", "fsdp", spares=1): (
        Disturbance("pause rank", "setup", 3),
        Disturbance("switch outage", "steps", 8),
        Disturbance("slow storage", "steps", 5),
        Disturbance("link outage", "ending", 8),
    ),
    HealthyJobPlan("one node", "ddp", protected=False): (
        Disturbance("long transfer", "setup", 2),
        Disturbance("pause rank", "steps", 8),
        Disturbance("blocked console", "ending", 3),
    ),
    HealthyJobPlan("slurm", "ddp"): (Disturbance("scontrol suspend", "steps", 8),),
}
UNHARMED = {
    "state": "running",
    "moves": [],
    "kept_out": [],
    "draining": {},
    "exclusions": [],
    "nodes": [{"node": "node0", "state": "connected"}],
    "workers": [{"state": "playing"}, {"state": "warm"}],
    "protection": {"on": True},
    "unkept_ranks": [],
    "mirrors": {"uncovered_ranks": []},
}


@pytest.mark.chaos
@pytest.mark.usefixtures("prefork")
@pytest.mark.timeout(900)
@pytest.mark.parametrize("job", JOBS, ids=lambda job: job.site)
@pytest.mark.root
def test_disturbed_job_ends_with_the_baselines_result(job, tmp_path):
    totals = Counter()
    HealthyCampaign(replace(job, disturbances=JOBS[job]), tmp_path / "job", totals, print).run()
    assert totals["disturbances"] == len(JOBS[job]) and totals["identical"] == 1, totals


def test_plans_depend_on_the_seed():
    assert draw(5, 3, 6) == draw(5, 3, 6) != draw(6, 3, 6)


def test_jobs_cover_every_combination():
    covered = {(job.parallel, job.protected, job.spares > 0) for job in CPU_JOBS}
    assert covered == set(product(("ddp", "fsdp"), (True, False), (True, False)))


@pytest.mark.parametrize("seed", range(5))
def test_one_seed_covers_every_kind(seed):
    plans = [draw(seed, number, 6) for number in range(len(CPU_JOBS))]
    kinds = [disturbance.kind for plan in plans for disturbance in plan.disturbances]
    assert len(kinds) == 60
    assert set(kinds) == {kind for job in CPU_JOBS for kind in job.possible_kinds("steps")}


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"state": "waiting"}, "is waiting"),
        ({"kept_out": [{"node": "node0", "slot": 1}]}, "kept_out"),
        ({"exclusions": [{"node": "node0"}]}, "exclusions"),
        ({"nodes": [{"node": "node0", "state": "lost"}]}, "not connected"),
        ({"workers": [{"state": "playing"}, {"state": "unavailable"}]}, "0 of 1 spares"),
        ({"protection": {"on": False}}, "protection"),
        ({"mirrors": {"uncovered_ranks": [1]}}, "lack a copy"),
    ],
)
def test_lasting_harm_is_named(change, reason):
    plan = HealthyJobPlan("one node", "fsdp", spares=1)
    assert why_harmed(plan, UNHARMED) is None
    assert reason in why_harmed(plan, UNHARMED | change)
