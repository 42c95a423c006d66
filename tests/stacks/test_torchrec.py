"""TorchRec's sharded embedding tables, which are updated during backward."""

from __future__ import annotations

from tests.stacks.checks import MARKS, SCRIPTS, check_exact_recoveries, check_resume
from tests.transparent.harness import JobDescription, Kill, check, run_protected

pytestmark = MARKS
SCRIPT = SCRIPTS / "recommender.py"
LARGE_TABLES = ["--rows", "540000", "--shardings", "table_wise", "table_wise"]  # 69 MB per rank


def test_pipeline_recovers_exactly_from_each_part_of_a_step(tmp_path):
    shardings = ["table_wise", "table_wise", "column_wise", "data_parallel"]
    outcome = check_exact_recoveries(
        tmp_path,
        JobDescription(SCRIPT, ["--pipeline", "--shardings", *shardings]),
        Kill(14, at="forward"),
        Kill(18, ranks=(0,), at="backward"),
        Kill(22, at="reduced"),  # the pipeline was empty at the end of the epoch
        Kill(26, ranks=(0,), at="updated"),
    )
    assert "per-rank state: 5.12 MB" in outcome.console


def test_tables_resume_from_a_checkpoint(tmp_path):
    check_resume(tmp_path, JobDescription(SCRIPT))


def test_large_tables_are_protected_with_mirrors(tmp_path):
    job = JobDescription(SCRIPT, LARGE_TABLES, options=("--redundancy", "mirror"))
    outcome = check(tmp_path, job, [Kill(8, at="reduced"), Kill(14, ranks=(0,), at="backward")])
    assert "per-rank state: 69.1 MB" in outcome.console


def test_large_tables_are_not_copied_by_default(tmp_path):
    outcome = run_protected(tmp_path, JobDescription(SCRIPT, LARGE_TABLES, spares=0))
    assert outcome.exit_code == 0, outcome.describe()
    assert "Accept that cost with --redundancy mirror" in outcome.console
    assert "live copies" not in outcome.console
