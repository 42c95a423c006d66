"""Large state that only one replica has is mirrored."""

from __future__ import annotations

from tests.stacks.checks import MARKS, SCRIPTS, check_exact_recoveries
from tests.transparent.harness import JobDescription, Kill, check, run_protected
from tests.transparent.harness.commands import command

pytestmark = MARKS
SCRIPT = SCRIPTS / "private_average.py"


def test_average_of_rank_0_comes_from_a_mirror_of_that_rank_alone(tmp_path):
    job = JobDescription(SCRIPT, ["0"], options=("--require-protection",))
    outcome = check_exact_recoveries(tmp_path, job, Kill(14, ranks=(0,), at="reduced"), Kill(18))
    assert [list(incident.get("rebuilt_from_mirrors", ())) for incident in outcome.incidents] == [["0"], []]
    assert "mirrors: 1 rank " in outcome.console
    assert "rank 0 now sends up to 68." in outcome.console


def test_average_that_begins_later_survives_a_migration_and_a_node_loss(tmp_path):
    job = JobDescription(SCRIPT, ["4"], nodes=2, spares=2)
    check(tmp_path, job, [Kill(8, ranks=(0,), node=True), command("migrate", "--rank", "0")])


def test_average_without_redundancy_turns_protection_off(tmp_path):
    outcome = run_protected(
        tmp_path, JobDescription(SCRIPT, ["0"], spares=0, options=("--redundancy", "off"))
    )
    assert outcome.exit_code == 0 and "68 MB of changing tensors" in outcome.console, outcome.describe()
