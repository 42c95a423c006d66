"""A sample of the generated scripts in each mode, and tests of the generator and the comparison."""

from __future__ import annotations

import contextlib
import sqlite3

import pytest

from tests.chaos.trees.cases import MODES, WRITERS, generate
from tests.chaos.trees.jobs import FAULTS, WEIGHTS, TreeJob, compare, run_job

SAMPLE = range(15, 30)


@pytest.mark.chaos
@pytest.mark.usefixtures("prefork")
@pytest.mark.timeout(900)
@pytest.mark.parametrize("mode", MODES)
def test_faults_leave_the_files_of_torchrun(mode, tmp_path):
    outcome = run_job(TreeJob(mode, SAMPLE), tmp_path)
    assert outcome.has_passed, str(outcome)
    assert len(outcome.injected) >= len(FAULTS), str(outcome)


def test_sample_has_every_writer():
    assert {writer for seed in SAMPLE for writer in generate(seed).writers} == set(WRITERS)


def test_case_depends_only_on_its_seed():
    assert generate(5).source() == generate(5).source() != generate(6).source()


def test_every_case_compiles():
    for seed in range(300):
        compile(generate(seed).source(), f"case_{seed}.py", "exec")


def store(path, rows):
    path.parent.mkdir(parents=True)
    if rows is None:
        return
    if path.suffix != ".db":
        path.write_text("".join(f"{row}\n" for row in rows))
        return
    with contextlib.closing(sqlite3.connect(path)) as database, database:
        database.execute("CREATE TABLE results (text)")
        database.executemany("INSERT INTO results VALUES (?)", rows)


@pytest.mark.parametrize(
    ("name", "expected", "found", "writers"),
    [
        ("0-queue-thread/log-0.txt", "ab", "ba", ["queue-thread"]),
        ("0-held/log-0.txt", "", None, ["held"]),
        ("0-held/log-0.txt", None, "", ["held"]),
        ("0-loader/both.unordered", "ab", "ba", []),
        ("0-loader/both.unordered", "ab", "abb", ["loader"]),
        ("0-sqlite/both.db", "ab", "ba", []),
        ("0-sqlite/both.db", "ab", "abb", ["sqlite"]),
        ("weights-0.txt", "a", "b", [WEIGHTS]),
    ],
)
def test_comparison_names_the_writer_of_a_file_that_differs(name, expected, found, writers, tmp_path):
    case = generate(0)
    store(tmp_path / "expected" / case.name / name, expected)
    store(tmp_path / "found" / case.name / name, found)
    differences = compare(case, tmp_path / "expected", tmp_path / "found")
    assert [difference.writer for difference in differences] == writers
