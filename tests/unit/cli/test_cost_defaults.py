"""`keepstep cost` derives its overhead and recovery time from the step time and the published benchmarks."""

import re

import pytest

from benchmarks import budgets
from keepstep.core.overhead import OVERHEAD_CEILING
from keepstep.tools.cost import defaults
from tests.unit.cli.test_cost import run_json, run_rejected

COST = ("cost", "--gpus", "64", "--failures", "100", "--json", "-")


@pytest.fixture
def round_figures(monkeypatch):
    """With a mirror, 50 ms are added to a step of 0.1 s, and 410 ms to one of 1 s. Without one, 10 ms and none."""
    figures = {
        "VISION_TORCHRUN_STEP_MS": 100,
        "VISION_ADDED": 0.1,
        "VISION_MIRRORED_ADDED": 0.5,
        "LLAMA_TORCHRUN_STEP_MS": 1000,
        "LLAMA_ADDED": -0.01,
        "MIRRORED_ADDED": 0.41,
        "TRAINER_RECOVERY_STEPS": 6.0,
    }
    for name, value in figures.items():
        monkeypatch.setattr(defaults, name, value)


def explanations(found):
    return [sentence for sentence in found["assumptions"] if sentence.startswith("Default")]


def test_constants_are_the_published_figures():
    published = budgets.read_published()
    names = ("vision_added", "vision_mirrored_added", "llama_added", "mirrored_added")
    figures = {name: published["gpu"][name] for name in names}
    figures["trainer_recovery_steps"] = published["transparent"]["trainer_recovery_steps"]
    constants = {name: getattr(defaults, name.upper()) for name in figures}
    assert constants == pytest.approx(figures, rel=0.005), "run benchmarks/fill_readme.py"


@pytest.mark.parametrize(
    ("flags", "overhead", "recovery_s"),
    [
        ((), 0.41, 186),
        (("--step-time", "10s"), 0.041, 240),
        (("--step-time", "500ms"), 0.42, 183),
        (("--step-time", "100ms"), 0.5, 180.6),
        (("--step-time", "10ms"), 5, 180.06),
        (("--step-time", "0.001ms"), OVERHEAD_CEILING, 180),
    ],
)
def test_defaults_follow_the_step_time(round_figures, capsys, flags, overhead, recovery_s):
    inputs = run_json(capsys, *COST, *flags)["inputs"]
    assert (inputs["overhead"], 3600 * inputs["recovery_h"]) == pytest.approx((overhead, recovery_s))


def test_output_says_where_the_defaults_come_from(round_figures, capsys):
    overhead, recovery = explanations(run_json(capsys, *COST, "--step-time", "10s"))
    assert overhead.startswith("Default overhead: 4.1% for a job with mirrors and steps of 10 s")
    assert "added 50% to ResNet-50's step of 100 ms, and 41% to a Llama's step of 1 s" in overhead
    assert overhead.endswith("a job needs no mirror: try --step-overhead 0.1%.")
    assert recovery.startswith("Default recovery time: 4 min, for an assumed setup of 3 min and 6.0 steps")


@pytest.mark.parametrize(
    ("step_time", "admission"),
    [
        ("10ms", "No shorter step was measured"),
        ("500ms", "interpolated"),
        ("2s", "No longer step was measured"),
    ],
)
def test_output_says_how_the_overhead_follows_from_the_measured_jobs(
    round_figures, capsys, step_time, admission
):
    overhead, _ = explanations(run_json(capsys, *COST, "--step-time", step_time))
    assert admission in overhead


@pytest.mark.parametrize(
    ("flags", "verdict"),
    [
        (
            ("--step-overhead", "38%"),
            r"with an overhead of 38\.0%, it costs \$\d+k a year more .* pay below 0\.\d%\.",
        ),
        (("--step-overhead", "0%", "--spares", "8"), r".* It would cost more even at 0%\."),
    ],
)
def test_output_says_when_live_migration_does_not_pay(capsys, flags, verdict):
    assert re.fullmatch(
        f"Live migration does not pay: {verdict}", run_json(capsys, *COST, *flags)["against"][0]
    )


def test_cheap_live_migration_is_not_said_not_to_pay(capsys):
    assert "does not pay" not in str(run_json(capsys, *COST, "--step-overhead", "0.1%")["against"])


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
