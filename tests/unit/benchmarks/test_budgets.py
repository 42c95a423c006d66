"""Tests for the benchmark budgets."""

import sys
from pathlib import Path

import pytest

from benchmarks import budgets
from benchmarks.support import common

BENCHMARKS = Path(budgets.__file__).parent
WITHIN_BUDGET = {
    "node_cut_max_s": 1.7,
    "fraction_of_tcp": 0.72,
    "identical_runs": 12,
    "runs": 12,
    "calm_cpu_share": 9.0,
}
OVER_BUDGET = {"node_cut_max_s": 2.31, "fraction_of_tcp": 0.5, "identical_runs": 11, "runs": 12}


def test_full_run_within_budget_prints_nothing(capsys: pytest.CaptureFixture[str]) -> None:
    budgets.enforce(WITHIN_BUDGET, quick=False)
    assert capsys.readouterr().out == ""


def test_full_run_over_budget_fails_and_lists_each_violation() -> None:
    with pytest.raises(SystemExit) as ended:
        budgets.enforce(OVER_BUDGET, quick=False)
    assert ended.value.code == (
        "over budget: node_cut_max_s 2.31, at most 2; identical_runs 11, at least 1 × runs (12); "
        "fraction_of_tcp 0.5, at least 0.6"
    )


def test_quick_run_over_budget_only_warns(capsys: pytest.CaptureFixture[str]) -> None:
    budgets.enforce(OVER_BUDGET, quick=True)
    assert "over budget: node_cut_max_s 2.31, at most 2; " in capsys.readouterr().out


def test_full_run_fails_if_a_required_figure_is_missing(
    capsys: pytest.CaptureFixture[str],
) -> None:
    figures = {"ratio_0p8m": 1.2}  # it has no budget
    with pytest.raises(SystemExit, match=r"^not measured: ratio_16m$"):
        budgets.enforce(figures, quick=False, benchmark="overhead")
    with pytest.raises(
        SystemExit, match=r"^over budget: ratio_16m 1.03, at most 1.02; not measured: ratio_0p8m$"
    ):
        budgets.enforce({"ratio_16m": 1.03}, quick=False, benchmark="overhead")
    budgets.enforce({**figures, "ratio_16m": 1.01}, quick=False, benchmark="overhead")
    assert capsys.readouterr().out == ""


def test_replica_check_is_limited_to_half_a_percent_of_step_time() -> None:
    with pytest.raises(SystemExit, match=r"^over budget: check_share_16m 0.006, at most 0.005$"):
        budgets.enforce({"check_share_0p8m": 0.005, "check_share_16m": 0.006}, quick=False)
    with pytest.raises(SystemExit, match=r"^not measured: check_share_0p8m, check_share_16m$"):
        budgets.enforce({}, quick=False, benchmark="replica_check")


def test_required_figures_are_selected_by_script_name(monkeypatch: pytest.MonkeyPatch) -> None:
    assert all((BENCHMARKS / f"{name}.py").exists() for name in budgets.REQUIRED_FIGURES)
    monkeypatch.setattr(sys, "argv", [str(BENCHMARKS / "transfer.py")])
    with pytest.raises(SystemExit, match=r"^not measured: fraction_of_tcp, extra_memory_fraction$"):
        common.write_results(common.parse_options(""), {})


def test_slow_quick_run_warns_on_the_last_line(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(budgets, "QUICK_S", 0.0)
    budgets.enforce(OVER_BUDGET, quick=True)
    assert capsys.readouterr().out.splitlines()[-1].startswith("too slow for a quick run: ")
    monkeypatch.setattr(budgets, "QUICK_S", float("inf"))
    budgets.enforce(WITHIN_BUDGET, quick=True)
    assert capsys.readouterr().out == ""


def test_step_ratio_has_its_own_budget_in_each_benchmark(capsys: pytest.CaptureFixture[str]) -> None:
    budgets.enforce({"step_ratio": 1.08}, quick=True, benchmark="sharded")
    assert "over budget" not in capsys.readouterr().out
    budgets.enforce({"step_ratio": 1.08}, quick=True, benchmark="transparent")
    assert "step_ratio 1.08, at most 1.05" in capsys.readouterr().out
