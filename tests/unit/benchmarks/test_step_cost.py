"""The queue model of step_cost.py, on given host times."""

import json

import pytest

from benchmarks import step_cost
from benchmarks.support.kernel_queue import HostStep, Launch, drained_s, job_step_s, slowdown
from benchmarks.support.queued_jobs import control_figures, full_collections_per_step, steps_s

DEVICE_S = 0.1
BLOCKS = 10
LAUNCHES = 2 * BLOCKS + 2


def host_step(stall_s=0.0, *, at=0, slept_s=0.0):
    """Return a step whose host launches every 0.2 ms, and stalls before the launch `at`."""
    return HostStep(slept_s, [0.0002 * index + stall_s * (index >= at) for index in range(LAUNCHES)])


def turn(number, *ranks):
    return [{"step": number, "steps": list(map(json.dumps, steps))} for steps in ranks]


def test_host_time_counts_only_while_the_queue_is_empty():
    assert drained_s([Launch(1, 10), Launch(5, 10)]) == 21
    assert drained_s([Launch(1, 10), Launch(15, 10)]) == 25
    assert drained_s([]) == 0


def test_wait_costs_the_host_its_lead():
    assert drained_s([Launch(0, 10, is_awaited=True), Launch(3, 10), Launch(4, 10)]) == 33


@pytest.mark.parametrize(("at", "added_s"), [(0, 0.005), (BLOCKS + 1, 0)])
def test_stall_is_hidden_once_the_host_is_ahead(at, added_s):
    assert job_step_s([host_step(0.005, at=at)], DEVICE_S) == pytest.approx(DEVICE_S + added_s)


def test_waiting_for_a_slower_rank_is_not_counted_twice():
    ranks = [host_step(0.005, slept_s=0.001), host_step(slept_s=0.006)]
    assert job_step_s(ranks, DEVICE_S) == pytest.approx(DEVICE_S + 0.006)


def test_planted_stall_of_one_percent_reads_as_one_percent():
    plain = [host_step()] * 25
    stalled = [host_step(0.01 * DEVICE_S)] * 25
    baseline = [turn(number, plain, plain) for number in (3, 4)]
    control = [turn(3, stalled, stalled), turn(4, plain, plain)]
    assert control_figures(control, baseline, DEVICE_S) == pytest.approx(
        {"planted_stall_added": 0.01, "torchrun_noise": 0}
    )


def test_rare_stall_of_any_rank_counts_in_full():
    plain = [host_step()] * 100
    early = [host_step(0.4), *plain[1:]]
    late = [*plain[1:], host_step(0.3)]
    slowed = slowdown(steps_s([turn(1, early, late)], DEVICE_S), steps_s([turn(1, plain, plain)], DEVICE_S))
    assert (slowed.added, slowed.slowest_s) == pytest.approx((0.07, 0.4))


@pytest.mark.parametrize(
    ("middle_collections", "promoted", "rate"), [(110, 500, 0.02), (11, 500, 0.01), (110, 0, 0)]
)
def test_full_collection_needs_both_of_cpythons_conditions(middle_collections, promoted, rate):
    counts = {"middle_collections": middle_collections, "promoted": promoted, "old_objects": 1000}
    report = {"steps": [""] * 99, **counts}
    assert full_collections_per_step([[report, report]]) == pytest.approx(rate)


def job_figures(name, *, added, status_added, collections, torchrun_collections):
    figures = {
        "step_s": 1.0,
        "modelled_added": added,
        "aware_modelled_added": added / 2,
        "slowest_ms": 50,
        "aware_slowest_ms": 20,
        "status_added": status_added,
        "full_collections": collections,
        "torchrun_full_collections": torchrun_collections,
        "detectable_full_collections": 0.25,
    }
    return {f"{name}_{key}": value for key, value in figures.items()}


VISION = job_figures("vision", added=0.1, status_added=0.07, collections=2, torchrun_collections=0)
FSDP = job_figures("llama_fsdp", added=0.02, status_added=0.022, collections=10, torchrun_collections=2)
SHARD = {
    "shard_lost_ms": 30,
    "shard_slowest_lost_ms": 40,
    "shard_aware_lost_ms": 60,
    "shard_aware_slowest_lost_ms": 100,
}


def test_7b_job_is_the_narrow_job_plus_the_shards_mirror():
    assert step_cost.combined_figures(VISION | FSDP | SHARD) == pytest.approx(
        {
            "fsdp_7b_modelled_added": 0.05,
            "fsdp_7b_slowest_ms": 80,
            "fsdp_7b_aware_modelled_added": 0.07,
            "fsdp_7b_aware_slowest_ms": 110,
            "full_collections_ratio": 6,
            "status_error": 0.3,
        }
    )


def test_ratio_of_collections_is_a_lower_bound_if_torchrun_has_none():
    figures = {}
    for workload in step_cost.WORKLOADS:
        figures |= job_figures(
            workload.name, added=0.1, status_added=0.1, collections=1, torchrun_collections=0
        )
    assert step_cost.combined_figures(figures)["full_collections_ratio"] == pytest.approx(4)


@pytest.mark.parametrize(("figures", "names"), [(SHARD, []), (VISION, ["status_error"])])
def test_partial_run_has_no_figure_that_needs_another_part(figures, names):
    assert list(step_cost.combined_figures(figures)) == names
