"""fill_readme.py updates the figures of the benchmarks that were run and keeps the others."""

import json
import shutil
import string
from pathlib import Path

import pytest

from benchmarks import budgets, fill_readme, peers_page

README = fill_readme.README.read_text(encoding="utf-8")
RESULTS = fill_readme.RESULTS.read_text(encoding="utf-8")
VERSIONS = {"commit": "abc1234", "processor": "Z80", "cores": "64", "torch": "2", "python": "3"}


def measured(benchmark: str) -> dict:
    """Return a result in which every figure is 777."""
    templates = [*fill_readme.TABLES[benchmark].values(), *fill_readme.STEP_TIMES.values()]
    names = [name for text in templates for _, name, _, _ in string.Formatter().parse(text) if name]
    return {"figures": dict.fromkeys(names, 777.0), "versions": VERSIONS}


def changed_lines(before: str, after: str) -> list[str]:
    return [new for old, new in zip(before.splitlines(), after.splitlines(), strict=True) if old != new]


ALL = {name: measured(name) for name in fill_readme.TABLES}
MACHINE = "on 64 CPU cores (Z80), torch 2, Python 3"


def test_one_commit_and_machine_are_stated_once() -> None:
    page = fill_readme.update_results(RESULTS, ALL)
    assert page.count("CPU cores") == page.count(f"- Commit `abc1234` {MACHINE}: `acknowledgement.py`, ") == 1


def test_rerun_changes_only_its_own_rows_and_commit() -> None:
    before = fill_readme.update_results(RESULTS, ALL)
    results = {"ring": {"figures": {"call_us": 5.0}, "versions": VERSIONS | {"commit": "def5678"}}}
    after = fill_readme.update_results(before, ALL | results)
    others, *new = [line for line in after.splitlines() if line not in before.splitlines()]
    assert "abc1234" in others and "`recovery.py`" in others and "`ring.py`" not in others
    assert new == [
        f"- Commit `def5678` {MACHINE}: `ring.py`.",
        "| Time added per collective by the flight recorder | 5.0 µs |",
    ]


@pytest.mark.parametrize(("ratio", "shown"), [(1.16, "adds 16%"), (0.94, "adds no measurable time")])
def test_readme_reports_an_overhead_only_above_the_noise(ratio: float, shown: str) -> None:
    figures = {"short_step_s": 0.2, "short_step_ratio": ratio}
    page = fill_readme.update_readme(README, {"transparent": {"figures": figures}})
    assert f"{shown} to steps of 0.20 s" in page


def test_rerun_changes_only_its_own_headlines() -> None:
    before = fill_readme.update_readme(README, {"peers": {"figures": {}}})
    after = fill_readme.update_readme(before, {"peers": {"figures": {"nvrx_lines": 57}}})
    [line] = changed_lines(before, after)
    assert line.startswith("| NVRx in-process restart | 57 |")


def test_every_row_is_on_its_page() -> None:
    labels = [label for rows in fill_readme.TABLES.values() for label in rows]
    assert [label for label in labels if f"| {label} |" not in RESULTS] == []
    assert [label for label in fill_readme.HEADLINES if f"| {label} |" not in README] == []
    assert "not measured" not in fill_readme.update_readme(README, ALL)


def test_page_lists_the_published_misses() -> None:
    assert fill_readme.update_results(RESULTS, {}) == RESULTS


def table_cells(page: str, label: str) -> dict[str, str]:
    """Return the cells of the rows named `label` in all tables of a page, by their headings."""
    cells = {}
    for block in page.split("\n\n"):
        headings, *rows = (line.strip("| ").split(" | ") for line in block.split("\n"))
        for row in rows:
            if row[0] == label:
                cells.update(zip(headings, row, strict=True))
    return cells


@pytest.mark.parametrize("system", fill_readme.HEADLINES)
def test_readme_has_the_medians_of_the_published_comparison(system: str) -> None:
    shown = table_cells(README, system)
    published = table_cells(peers_page.PAGE.read_text(encoding="utf-8"), system)
    columns = {
        "Lines to change": "lines",
        "Steps lost": "recomputed",
        "Whole run": "÷ plain",
    }
    for heading, source in columns.items():
        assert shown[heading].rstrip("×") == published[source].split()[0], "run benchmarks/fill_readme.py"


def test_manual_gives_the_default_modes_overhead_by_step_time() -> None:
    summary = fill_readme.SUMMARY.read_text(encoding="utf-8")
    updated = fill_readme.update_summary(summary, {"transparent": ALL["transparent"]})
    for label in fill_readme.STEP_TIMES:
        assert f"| {label} |" in summary
        assert f"| {label} | 777.00 s | 777.00× |" in updated


@pytest.mark.parametrize("placeholder", ["not run", "not measured", "n/a"])
def test_every_published_cell_has_a_figure(placeholder: str) -> None:
    rows = [line for line in (README + RESULTS).splitlines() if line.startswith("|")]
    assert [row for row in rows if f" {placeholder}" in row] == []


def test_rerun_replaces_its_published_values_and_misses(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = budgets.read_published()
    pages = [(fill_readme, name) for name in ("README", "RESULTS", "SUMMARY")]
    for module, name in ((budgets, "PUBLISHED"), *pages):
        monkeypatch.setattr(module, name, Path(shutil.copy(getattr(module, name), tmp_path / name)))
    figures = {"check_share_0p8m": 0.005, "check_share_16m": 0.006}
    (tmp_path / "replica_check.json").write_text(json.dumps({"figures": figures, "versions": VERSIONS}))
    fill_readme.main(tmp_path)
    assert budgets.read_published() == before | {"replica_check": figures}
    page = fill_readme.RESULTS.read_text(encoding="utf-8")
    [row] = [line for line in page.splitlines() if line.endswith("`replica_check.py` |")]
    assert "16M parameters | at most 0.50% | 0.60% |" in row


def test_system_without_a_result_does_not_hide_the_others() -> None:
    page = fill_readme.update_readme(README, {"peers": {"figures": {"keepstep_kill_s": 0.5}}})
    assert "| Keepstep, model-aware | n/a | 0.5 s | n/a |" in page
    assert "| torchft with a spare | not measured |" in page


def test_missing_figure_does_not_keep_its_old_value() -> None:
    results = {"ring": {"figures": {"call_us": None}, "versions": VERSIONS}}
    assert "flight recorder | not measured |" in fill_readme.update_results(RESULTS, results)
