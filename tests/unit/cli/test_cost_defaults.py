"""`keepstep cost` derives its overhead and recovery time from the step time and the published benchmarks."""

import pytest

from benchmarks import budgets
from keepstep.core.overhead import OVERHEAD_CEILING
from keepstep.tools.cost import defaults
from tests.unit.cli.test_cost import run_json, run_rejected

COST = ("cost", "--gpus", "64", "--failures", "100", "--json", "-")


@pytest.fixture
def round_figures(monkeypatch):
    monkeypatch.setattr(defaults, "MIRRORED_ADDED_S", 0.04)
    monkeypatch.setattr(defaults, "REPLICATED_ADDED_S", 0.01)
    monkeypatch.setattr(defaults, "RECOVERY_STEPS", 6.0)


def explanations(found):
    return [sentence for sentence in found["assumptions"] if sentence.startswith("Default")]


def test_constants_are_the_published_figures():
    published = budgets.read_published()
    figures = (
        published["step_cost"]["fsdp_7b_added"],
        published["step_cost"]["llama_ddp_added"],
        published["transparent"]["trainer_recovery_steps"],
    )
    constants = (defaults.MIRRORED_ADDED_S, defaults.REPLICATED_ADDED_S, defaults.RECOVERY_STEPS)
    assert constants == pytest.approx(figures, rel=0.005), "run benchmarks/fill_readme.py"


@pytest.mark.parametrize(
    ("flags", "overhead", "recovery_s"),
    [
        ((), 0.04, 186),
        (("--step-time", "10s"), 0.004, 240),
        (("--step-time", "100ms"), 0.4, 180.6),
        (("--step-time", "0.001ms"), OVERHEAD_CEILING, 180),
    ],
)
def test_defaults_follow_the_step_time(round_figures, capsys, flags, overhead, recovery_s):
    inputs = run_json(capsys, *COST, *flags)["inputs"]
    assert (inputs["overhead"], 3600 * inputs["recovery_h"]) == pytest.approx((overhead, recovery_s))


def test_output_says_where_the_defaults_come_from(round_figures, capsys):
    overhead, recovery = explanations(run_json(capsys, *COST, "--step-time", "10s"))
    assert overhead.startswith("Default overhead: 0.4% for steps of 10 s") and "adds 40 ms" in overhead
    assert overhead.endswith("Under DDP it adds 10 ms (--step-overhead 0.1%).")
    assert recovery.startswith("Default recovery time: 4 min, for an assumed setup of 3 min and 6.0 steps")


@pytest.mark.parametrize(
    ("flags", "field", "value", "remaining"),
    [
        (("--step-overhead", "0.5%"), "overhead", 0.005, "Default recovery time"),
        (("--recovery", "36s"), "recovery_h", 0.01, "Default overhead"),
    ],
)
def test_flag_replaces_only_its_own_default(capsys, flags, field, value, remaining):
    found = run_json(capsys, *COST, "--step-time", "10s", *flags)
    assert found["inputs"][field] == pytest.approx(value)
    assert [sentence.partition(":")[0] for sentence in explanations(found)] == [remaining]


@pytest.mark.parametrize("text", ["0", "0s", "-1s", "2", "fast"])
def test_unusable_step_time_is_rejected(capsys, text):
    assert "--step-time" in run_rejected(capsys, *COST, f"--step-time={text}")
