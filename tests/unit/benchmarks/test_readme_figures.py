"""fill_readme.py updates the figures of the benchmarks that were run and keeps the others."""

import json
import shutil
import string
from pathlib import Path

import pytest

from benchmarks import budgets, fill_readme, peers_page

README = fill_readme.README.read_text(encoding="utf-8")
RESULTS = fill_readme.RESULTS.read_text(encoding="utf-8")
# The README's rows keep the titles that the systems had when they were measured.
COMPARISON = README.partition("\n".join(fill_readme.README_HEADER) + "\n")[2].partition("\n\n")[0]
PUBLISHED_SYSTEMS = [line.split("|")[1].strip() for line in COMPARISON.splitlines()]
VERSIONS = {"commit": "abc1234", "processor": "Z80", "cores": "64", "torch": "2", "python": "3"}


def measured(benchmark: str) -> dict:
    """Return a result in which every figure is 777."""
    jobs = [fill_readme.MODES_ROW.replace("JOB", job) for job in fill_readme.TYPICAL_JOBS.values()]
    templates = [*fill_readme.TABLES[benchmark].values(), *jobs]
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


def test_readme_says_from_which_size_each_typical_job_pays() -> None:
    figures = {"vision_added": 777.0, "llama_ddp_added": 0.01, "fsdp_7b_added": 0.03}
    page = fill_readme.update_readme(README, {"step_cost": {"figures": figures}})
    assert [list(table_cells(page, label).values())[1:] for label in fill_readme.TYPICAL_JOBS] == [
        ["77700.0%", "no size"],
        ["1.0%", "180 GPUs"],
        ["3.0%", "1,500 GPUs"],
    ]


def test_readme_has_the_published_overheads() -> None:
    published = {"step_cost": {"figures": budgets.read_published()["step_cost"]}}
    assert fill_readme.update_readme(README, published) == README, "run benchmarks/fill_readme.py"


def test_rerun_changes_only_its_own_headlines() -> None:
    before = fill_readme.update_readme(README, {"peers": {"figures": {}}})
    after = fill_readme.update_readme(before, {"peers": {"figures": {"nvrx_lines": 57}}})
    [line] = changed_lines(before, after)
    assert line.startswith("| NVRx in-job restart | 57 |")


def test_every_row_is_on_its_page() -> None:
    labels = [label for rows in fill_readme.TABLES.values() for label in rows]
    assert [label for label in labels if f"| {label} |" not in RESULTS] == []
    assert len(PUBLISHED_SYSTEMS) == len(fill_readme.HEADLINES)
    assert "not measured" not in fill_readme.update_readme(README, ALL)


def test_headlines_have_the_titles_of_the_compared_systems() -> None:
    assert fill_readme.HEADLINES.keys() <= {system.title for system in peers_page.FAULTED}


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


@pytest.mark.parametrize("system", PUBLISHED_SYSTEMS)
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


def test_manual_gives_the_overhead_of_typical_jobs_in_both_modes() -> None:
    summary = fill_readme.SUMMARY.read_text(encoding="utf-8")
    updated = fill_readme.update_summary(summary, {"step_cost": ALL["step_cost"]})
    for label in fill_readme.TYPICAL_JOBS:
        assert f"| {label} |" in summary
        assert f"| {label} | 77700.0% | +777 ms | 77700.0% | +777 ms |" in updated


def test_rerun_sets_only_its_own_defaults_of_the_cost_command() -> None:
    source = fill_readme.COST_DEFAULTS.read_text(encoding="utf-8")
    results = {"step_cost": {"figures": {"fsdp_7b_added": 0.98765, "llama_ddp_added": 0.5}}}
    updated = fill_readme.update_cost_defaults(source, results)
    assert changed_lines(source, updated) == ["MIRRORED_ADDED_S = 0.988", "REPLICATED_ADDED_S = 0.5"]


def test_partial_run_cannot_unpublish_a_default_of_the_cost_command() -> None:
    with pytest.raises(SystemExit, match=r"needs the figure fsdp_7b_added: run all parts of step_cost\.py"):
        fill_readme.update_cost_defaults("", {"step_cost": {"figures": {"vision_added": 0.1}}})


@pytest.mark.parametrize("placeholder", ["not run", "not measured", "n/a"])
def test_every_published_cell_has_a_figure(placeholder: str) -> None:
    rows = [line for line in (README + RESULTS).splitlines() if line.startswith("|")]
    assert [row for row in rows if f" {placeholder}" in row] == []


def test_rerun_replaces_its_published_values_and_misses(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = budgets.read_published()
    pages = [(fill_readme, name) for name in ("README", "RESULTS", "SUMMARY", "COST_DEFAULTS", "STEP_MODEL")]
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
