"""The README's table of figures: what was not measured again stays as it was."""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[3] / "benchmarks"))

import fill_readme

VERSIONS = {"cores": "2", "torch": "2", "python": "3"}


def measured(benchmark: str, factor: float) -> dict:
    """Another value for each figure of a benchmark."""
    rows = [row for row in fill_readme.ROWS if row.benchmark == benchmark]
    figures = {row.figure: factor * (1 + at) for at, row in enumerate(rows)}
    return {"figures": figures, "versions": VERSIONS}


def test_a_benchmark_that_was_run_again_changes_its_own_rows_only() -> None:
    names = {row.benchmark for row in fill_readme.ROWS}
    older = fill_readme.table({name: measured(name, 1.0) for name in names})
    newer = fill_readme.table({"ring": measured("ring", 2.0)}, older)
    changed = [
        line for line, after in zip(older.splitlines(), newer.splitlines(), strict=True) if line != after
    ]
    assert len(changed) == 1 and "benchmarks/ring.py" in changed[0]
