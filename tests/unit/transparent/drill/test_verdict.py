"""Which differences between two snapshots fail a drill."""

import collections
import datetime
import io
import random
import types

import numpy as np
import pytest
from tqdm import tqdm

from keepstep.core.repeated_step import StepComparison
from keepstep.transparent.drill.observable import FLOATS
from keepstep.transparent.drill.verdict import matters, why_not_kernels
from keepstep.transparent.snapshot import Difference, Heap, compare, decode


class NoStorages:
    def named(self):
        return {}


class Tqdm(tqdm):
    pass


def bar(printed, data=None):
    progress = Tqdm(data, file=io.StringIO(), disable=True)
    progress.last_print_n = printed
    return progress


def verdicts(left, right):
    images = [decode(Heap(NoStorages(), isolated=True).capture((), value).pages) for value in (left, right)]
    return {matters(difference) for difference in compare(*images)}


@pytest.mark.parametrize(
    ("left", "right"),
    [
        ({"t0": 1.5}, {"t0": 2.5}),
        (collections.deque([0.25, (1, 0.5)]), collections.deque([0.5, (1, 0.75)])),
        ({"start_ns": 1, "pid": 7}, {"start_ns": 2, "pid": 8}),
        ({"line": "step 3, eta 0:01:02, 9.5 it/s"}, {"line": "step 3, eta 0:00:59, 10.25 it/s"}),
        ([datetime.datetime(2020, 1, 1)], [datetime.datetime(2020, 1, 2)]),
        (bar(1), bar(2)),
    ],
)
def test_timings_and_progress_bars_do_not_matter(left, right):
    assert verdicts(left, right) == {False}


@pytest.mark.parametrize(
    ("left", "right"),
    [
        ({"step": 1}, {"step": 2}),
        ({"timestep": 1}, {"timestep": 2}),
        ({"phase": "train"}, {"phase": "eval"}),
        ([(1, 0.5)], [(2, 0.5)]),
        ([0.5], [0.5, 0.5]),
        (bar(1, iter(range(3))), bar(1, iter(range(1, 3)))),
        ([random.Random(1)], [random.Random(2)]),
        ([iter(range(3))], [iter(range(1, 3))]),
    ],
)
def test_counters_positions_and_generators_matter(left, right):
    assert True in verdicts(left, right)


@pytest.mark.parametrize(
    ("name", "is_timing"),
    [
        ("train/time", True),
        ("data_time", True),
        ("latency", True),
        ("train/loss", False),
        ("time_series", False),
    ],
)
def test_array_in_a_meter_is_judged_by_the_name_of_the_meter(name, is_timing):
    left, right = ({name: types.SimpleNamespace(history=np.full(3, value))} for value in (0.1, 0.2))
    assert (True in verdicts(left, right)) != is_timing


@pytest.mark.parametrize(
    ("name", "is_timing"), [("episode_start_times", True), ("episode_returns", False), ("start_times", False)]
)
def test_only_the_clock_readings_in_gymnasiums_episode_statistics_may_differ(name, is_timing):
    left, right = ([types.SimpleNamespace(**{name: np.full(1, value, np.float32)})] for value in (0.1, 0.2))
    assert (True in verdicts(left, right)) != is_timing


GRADIENTS = Difference("the gradients", FLOATS, "", "", ())
OUTPUT = Difference("output", FLOATS, "", "", ("torch.Tensor",))


@pytest.mark.parametrize(
    ("differences", "step", "has_other_inputs", "evidence"),
    [
        ([GRADIENTS, OUTPUT], StepComparison(batches_differ=False, loss_difference=1e-3), False, None),
        ([OUTPUT], StepComparison(), True, None),
        ([OUTPUT], StepComparison(), False, "its gradients and parameters repeat"),
        ([GRADIENTS], StepComparison(batches_differ=True, loss_difference=1e-3), True, "its batches differ"),
        ([GRADIENTS], StepComparison(loss_difference=0.1), True, "its loss differs by 10%"),
        (
            [GRADIENTS, Difference("tally", "box", 1, 2, ("builtins.dict",))],
            StepComparison(),
            True,
            "more than rounding differs in tally (2, where the rank has 1)",
        ),
    ],
)
def test_kernels_explain_only_small_differences_that_reach_the_gradients(
    differences, step, has_other_inputs, evidence
):
    assert (
        why_not_kernels(differences, [StepComparison(), step], has_other_inputs=has_other_inputs) == evidence
    )


@pytest.mark.parametrize("autotunes", [False, True])
def test_first_loss_must_repeat_unless_timing_chooses_the_kernels(monkeypatch, autotunes):
    monkeypatch.setattr("torch.backends.cudnn.benchmark", autotunes)
    monkeypatch.setattr("keepstep.transparent.drill.verdict.has_compiled", lambda: False)
    evidence = why_not_kernels([GRADIENTS], [StepComparison(loss_difference=1e-3)], has_other_inputs=True)
    assert (evidence is None) == autotunes
