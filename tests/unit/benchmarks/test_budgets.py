"""A benchmark fails on a regression or an incorrect run, and only prints a missed target."""

import sys
from pathlib import Path

import pytest

from benchmarks import budgets
from benchmarks.support import common

BENCHMARKS = Path(budgets.__file__).parent
PUBLISHED = budgets.read_published()


@pytest.fixture(autouse=True)
def published(monkeypatch: pytest.MonkeyPatch) -> None:
    values = {
        "recovery": {"node_loss_max_s": 2.2, "ddp3_hot_kill_s": 0.1},
        "transparent": {"step_ratio": 0.97, "late_recovery_s / early_recovery_s": 1.0},
        "sharded": {"step_ratio": 1.06},
        "transfer": {"fraction_of_tcp": 0.96},
        "localise": {"false_alarm_rate": 0.0},
        "cuda_path": {"leaked_bytes_per_step": -4096.0},
    }
    monkeypatch.setattr(budgets, "read_published", lambda: values)


def check(benchmark: str, **figures: float) -> None:
    budgets.enforce(benchmark, figures, quick=False, partial=True)


def test_run_that_meets_its_targets_prints_nothing(capsys: pytest.CaptureFixture[str]) -> None:
    check("recovery", node_loss_max_s=1.7, ddp3_hot_kill_s=0.2, identical_runs=12, runs=12, kills=50)
    assert capsys.readouterr().out == ""


def test_missed_target_is_printed_without_failing(capsys: pytest.CaptureFixture[str]) -> None:
    check("recovery", node_loss_max_s=2.31)
    assert capsys.readouterr().out == "missed target: node_loss_max_s is 2.31 s, expected at most 2.00 s\n"


def test_each_regression_is_listed_even_within_its_target() -> None:
    with pytest.raises(SystemExit) as ended:
        check("recovery", node_loss_max_s=4.5, ddp3_hot_kill_s=0.21)
    assert ended.value.code == (
        "regression: ddp3_hot_kill_s is 0.21 s, expected at most 0.20 s (published: 0.10 s)\n"
        "regression: node_loss_max_s is 4.50 s, expected at most 4.40 s (published: 2.20 s)"
    )


@pytest.mark.parametrize(
    ("benchmark", "figure", "tolerated", "regressed"),
    [
        ("transfer", "fraction_of_tcp", 0.61, 0.59),
        ("transparent", "step_ratio", 1.06, 1.08),
        ("sharded", "step_ratio", 1.08, 1.17),
        ("transparent", "late_recovery_s", 3.0, 3.1),
        ("localise", "false_alarm_rate", 0.01, 0.02),
        ("cuda_path", "leaked_bytes_per_step", 0, 1),
    ],
)
def test_figure_fails_beyond_its_tolerance(
    benchmark: str, figure: str, tolerated: float, regressed: float
) -> None:
    check(benchmark, early_recovery_s=2.0, **{figure: tolerated})
    with pytest.raises(SystemExit, match=f"^regression: {figure} "):
        check(benchmark, early_recovery_s=2.0, **{figure: regressed})


@pytest.mark.parametrize(
    ("figure", "value"), [("identical_runs", 11), ("committed_steps_lost", 1), ("recomputed_max", 2)]
)
def test_incorrect_run_fails_a_benchmark_without_targets(figure: str, value: int) -> None:
    with pytest.raises(SystemExit, match=f"^incorrect: {figure} "):
        check("migration", runs=12, **{figure: value})


def test_quick_run_only_warns(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(budgets, "QUICK_S", 0.0)
    budgets.enforce("recovery", {"ddp3_hot_kill_s": 0.21}, quick=True)
    regression, too_slow = capsys.readouterr().out.splitlines()
    assert regression.startswith("regression: ") and regression.endswith("(not enforced in a quick run)")
    assert too_slow.startswith("too slow for a quick run: ")


def test_required_figures_are_selected_by_script_name(monkeypatch: pytest.MonkeyPatch) -> None:
    assert all((BENCHMARKS / f"{name}.py").exists() for name in budgets.REQUIRED_FIGURES | budgets.BUDGETS)
    monkeypatch.setattr(sys, "argv", [str(BENCHMARKS / "transfer.py")])
    with pytest.raises(SystemExit, match=r"^not measured: fraction_of_tcp, extra_memory_fraction$"):
        common.write_results(common.parse_options(""), {})


def test_every_target_has_a_published_value() -> None:
    targets = {name: [budget.name for budget in found] for name, found in budgets.BUDGETS.items()}
    assert {name: list(values) for name, values in PUBLISHED.items()} == targets
