"""What the figures of the benchmarks may come to: a whole run that misses some ends non-zero and names them all."""

import sys
from pathlib import Path

import pytest

sys.path.append(str(Path(__file__).resolve().parents[3] / "benchmarks"))

import budgets
import common

BENCHMARKS = Path(budgets.__file__).parent
KEPT = {
    "node_cut_max_s": 1.7,
    "fraction_of_tcp": 0.72,
    "identical_runs": 12,
    "runs": 12,
    "calm_cpu_share": 9.0,
}
MISSED = {"node_cut_max_s": 2.31, "fraction_of_tcp": 0.5, "identical_runs": 11, "runs": 12}


def test_a_whole_run_within_its_budgets_says_nothing(capsys: pytest.CaptureFixture[str]) -> None:
    budgets.hold(KEPT, quick=False)
    assert capsys.readouterr().out == ""


def test_a_whole_run_over_its_budgets_fails_with_one_line_that_names_each() -> None:
    with pytest.raises(SystemExit) as ended:
        budgets.hold(MISSED, quick=False)
    assert ended.value.code == (
        "over budget: node_cut_max_s 2.31, at most 2; identical_runs 11, at least 1 × runs (12); "
        "fraction_of_tcp 0.5, at least 0.6"
    )


def test_a_quick_run_only_says_so(capsys: pytest.CaptureFixture[str]) -> None:
    budgets.hold(MISSED, quick=True)
    assert "over budget: node_cut_max_s 2.31, at most 2; " in capsys.readouterr().out


def test_a_whole_run_that_lacks_a_promised_figure_fails_and_names_it(
    capsys: pytest.CaptureFixture[str],
) -> None:
    figures = {"ratio_0p8m": 1.01}
    with pytest.raises(SystemExit, match=r"^not measured: ratio_16m$"):
        budgets.hold(figures, quick=False, benchmark="overhead")
    with pytest.raises(SystemExit, match=r"^over budget: ratio_0p8m 1.2, .*; not measured: ratio_16m$"):
        budgets.hold({"ratio_0p8m": 1.2}, quick=False, benchmark="overhead")
    budgets.hold({**figures, "ratio_16m": 1.01}, quick=False, benchmark="overhead")
    assert capsys.readouterr().out == ""


def test_a_benchmark_is_held_to_its_promises_by_the_name_of_its_file(monkeypatch: pytest.MonkeyPatch) -> None:
    assert all((BENCHMARKS / f"{name}.py").exists() for name in budgets.PROMISED)
    monkeypatch.setattr(sys, "argv", [str(BENCHMARKS / "transfer.py")])
    with pytest.raises(SystemExit, match=r"^not measured: fraction_of_tcp, extra_memory_fraction$"):
        common.conclude(common.options(""), {})


def test_a_quick_run_that_was_slow_says_so_last(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(budgets, "QUICK_S", 0.0)
    budgets.hold(MISSED, quick=True)
    assert capsys.readouterr().out.splitlines()[-1].startswith("too slow for a quick run: ")
    monkeypatch.setattr(budgets, "QUICK_S", float("inf"))
    budgets.hold(KEPT, quick=True)
    assert capsys.readouterr().out == ""
