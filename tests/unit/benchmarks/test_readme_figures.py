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
    templates = fill_readme.TABLES[benchmark].values()
    names = [name for text in templates for _, name, _, _ in string.Formatter().parse(text) if name]
    return {"figures": dict.fromkeys(names, 777.0), "versions": VERSIONS}


def changed_lines(before: str, after: str) -> list[str]:
    return [new for old, new in zip(before.splitlines(), after.splitlines(), strict=True) if old != new]


ALL = {name: measured(name) for name in fill_readme.TABLES}
GPU_VERSIONS = VERSIONS | {"devices": "real", "run": "full", "gpu": "Voodoo", "driver": "1", "nccl": "2"}
GPU_FIGURES = {
    "vision_torchrun_step_ms": 80,
    "vision_added": 0.05,
    "vision_mirrored_added": 0.5,
    "vision_mirror_ms": 36,
    "llama_torchrun_step_ms": 1200,
    "llama_added": -0.004,
    "mirrored_added": 0.03,
    "mirrored_extra_gib": 7.77,
    "mirrored_recovery_s": 21.2,
}
GPU = {"figures": GPU_FIGURES, "versions": GPU_VERSIONS}
MACHINE = "on 64 CPU cores (Z80), torch 2, Python 3"


def test_one_commit_and_machine_are_stated_once() -> None:
    page = fill_readme.update_results(RESULTS, ALL | {"gpu": GPU})
    on_cpus, on_gpu = [line for line in page.splitlines() if "CPU cores" in line]
    assert on_cpus.startswith(f"- Commit `abc1234` {MACHINE}: `acknowledgement.py`, ")
    assert on_gpu.endswith("(Z80) and one Voodoo (driver 1, NCCL 2), torch 2, Python 3: `gpu.py`.")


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


def test_readme_says_from_which_size_each_measured_job_pays() -> None:
    page = fill_readme.update_readme(README, {"gpu": GPU})
    assert [list(table_cells(page, label).values())[1:] for label in fill_readme.GPU_JOBS] == [
        ["5%", "2,700 GPUs"],
        ["50%", "Never, up to 16,384 GPUs"],
        ["Under 3%", "1,500 GPUs or fewer"],
        ["3%", "1,500 GPUs"],
    ]


def test_pages_have_the_published_overheads() -> None:
    published = {"gpu": {"figures": budgets.read_published()["gpu"]}}
    assert fill_readme.update_readme(README, published) == README, "run benchmarks/fill_readme.py"
    summary = fill_readme.SUMMARY.read_text(encoding="utf-8")
    for label in fill_readme.GPU_JOBS:
        assert table_cells(summary, label)["Overhead"] == table_cells(README, label)["Overhead"]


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


@pytest.fixture
def copied_pages(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[Path]:
    """Let fill_readme.py write to copies of its files."""
    pages = [(fill_readme, name) for name in ("README", "RESULTS", "SUMMARY", "COST_DEFAULTS")]
    for module, name in ((budgets, "PUBLISHED"), *pages):
        monkeypatch.setattr(module, name, Path(shutil.copy(getattr(module, name), tmp_path / name)))
    return list(tmp_path.iterdir())


def test_one_command_publishes_a_run_on_a_gpu(tmp_path: Path, copied_pages: list[Path]) -> None:
    (tmp_path / "gpu.json").write_text(json.dumps(GPU))
    fill_readme.main(tmp_path)
    texts = {path.name: path.read_text(encoding="utf-8") for path in copied_pages}
    assert "| ResNet-50 with a mirror | 50% | Never" in texts["README"]
    assert "| at most 1.0 GiB | 7.8 GiB | `gpu.py` |" in texts["RESULTS"]
    assert "| Llama 1B with a mirror | 3% | – | 7.8 GiB | – | – |" in texts["SUMMARY"]
    assert "A kill cost it 21 s" in texts["SUMMARY"] and "At a stop" not in texts["SUMMARY"]
    assert {'GPU = "Voodoo"', "MIRRORED_ADDED = 0.03", "LLAMA_TORCHRUN_STEP_MS = 1200"} < set(
        texts["COST_DEFAULTS"].splitlines()
    )
    assert budgets.read_published()["gpu"]["vision_mirror_ms"] == 36


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"versions": GPU_VERSIONS | {"devices": "stub"}}, "is from the CUDA stub"),
        ({"versions": GPU_VERSIONS | {"run": "quick"}}, "is from a quick run"),
        ({"versions": GPU_VERSIONS | {"transformers": "not installed"}}, "stand-in for the Llama"),
        ({"figures": {"vision_added": 0.1}}, "lacks vision_mirrored_added, "),
    ],
)
def test_unrepresentative_run_of_the_gpu_benchmark_changes_nothing(
    tmp_path: Path, copied_pages: list[Path], change: dict, reason: str
) -> None:
    before = [path.read_bytes() for path in copied_pages]
    (tmp_path / "gpu.json").write_text(json.dumps(GPU | change))
    with pytest.raises(SystemExit, match=reason):
        fill_readme.main(tmp_path)
    assert [path.read_bytes() for path in copied_pages] == before


def test_rerun_sets_only_its_own_defaults_of_the_cost_command() -> None:
    source = fill_readme.COST_DEFAULTS.read_text(encoding="utf-8")
    results = {"transparent": {"figures": {"trainer_recovery_steps": 9.87654}}}
    updated = fill_readme.update_cost_defaults(source, results)
    assert changed_lines(source, updated) == ["TRAINER_RECOVERY_STEPS = 9.877"]


def test_partial_run_cannot_unpublish_a_default_of_the_cost_command() -> None:
    with pytest.raises(SystemExit, match=r"trainer_recovery_steps: run all parts of transparent\.py"):
        fill_readme.update_cost_defaults("", {"transparent": {"figures": {"step_ratio": 1.1}}})


@pytest.mark.parametrize("placeholder", ["not run", "not measured", "n/a"])
def test_every_published_cell_has_a_figure(placeholder: str) -> None:
    rows = [line for line in (README + RESULTS).splitlines() if line.startswith("|")]
    assert [row for row in rows if f" {placeholder}" in row] == []


def test_rerun_replaces_its_published_values_and_misses(tmp_path: Path, copied_pages: list[Path]) -> None:
    before = budgets.read_published()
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
