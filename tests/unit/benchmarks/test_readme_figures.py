"""fill_readme.py updates the figures of the benchmarks that were run and keeps the others."""

import collections
import string

from benchmarks import fill_readme

README = fill_readme.README.read_text(encoding="utf-8")
RESULTS = fill_readme.RESULTS.read_text(encoding="utf-8")
VERSIONS = {"cores": "64", "torch": "2", "python": "3"}


def measured(benchmark: str) -> dict:
    """Return a result in which every figure is 777."""
    templates = fill_readme.TABLES[benchmark].values()
    names = [name for text in templates for _, name, _, _ in string.Formatter().parse(text) if name]
    return {"figures": dict.fromkeys(names, 777.0), "versions": VERSIONS}


def changed_lines(before: str, after: str) -> list[str]:
    return [new for old, new in zip(before.splitlines(), after.splitlines(), strict=True) if old != new]


def test_rerun_changes_only_its_own_rows_and_machine() -> None:
    results = {"ring": measured("ring")}
    assert changed_lines(RESULTS, fill_readme.update_results(RESULTS, results)) == [
        "| Time added per collective by the flight recorder | 777.0 µs |",
        "`python benchmarks/ring.py` on 64 CPU cores with gloo, torch 2, Python 3.",
    ]
    assert fill_readme.update_readme(README, results) == README


def test_rerun_changes_only_its_own_headlines() -> None:
    [line] = changed_lines(README, fill_readme.update_readme(README, {"overhead": measured("overhead")}))
    assert line.startswith("| Step time relative to plain DDP") and line.endswith("| 777.000 |")


def test_every_row_is_on_its_page() -> None:
    results = {name: measured(name) for name in fill_readme.TABLES}
    rows = sum(len(rows) + 1 for rows in fill_readme.TABLES.values())  # and the line for the machine
    assert len(changed_lines(RESULTS, fill_readme.update_results(RESULTS, results))) == rows
    assert "not measured" not in fill_readme.update_readme(README, results)
    labels = collections.Counter(line.split(" | ")[0] for line in README.splitlines())
    assert all(labels[f"| {label}"] == 1 for _, label, _ in fill_readme.HEADLINES)


def test_missing_figure_does_not_keep_its_old_value() -> None:
    results = {"ring": {"figures": {"call_us": None}, "versions": VERSIONS}}
    assert "flight recorder | not measured |" in fill_readme.update_results(RESULTS, results)


def test_readme_note_on_spares_matches_the_comparison() -> None:
    comparison = fill_readme.RESULTS.with_name("comparison.md").read_text(encoding="utf-8")
    rows = [line.split(" | ") for line in comparison.splitlines() if line.startswith("| Keepstep")]
    hot, warm, none = (float(cells[2]) for cells in rows)
    assert none <= min(hot, warm) and f"Keepstep {none:.2f}," in README
    note = f"fastest without a spare; a hot spare gave {hot:.2f} and a warm one {warm:.2f}"
    assert note in " ".join(README.split())
