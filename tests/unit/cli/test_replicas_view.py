"""`keepstep replicas` shows which ranks their mirrors cover."""

from keepstep.cli.replicas_view import show
from tests.unit.core.job.protection.test_mirrors import assigned, covered, report


def test_mirror_table_lists_uncovered_ranks_first_with_the_reason(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "200")
    job = covered({"a": 1, "b": 1}, "xy")
    report(job, 1, "unreachable", reason="it timed out")
    show(job.machine.replicas())
    rows = [line.split() for line in capsys.readouterr().out.splitlines() if "500 kB" in line]
    assert [row[:3] for row in rows] == [["1", "b", assigned(job)[1]], ["0", "a", assigned(job)[0]]]
    assert " ".join(rows[0]).endswith("(it timed out)") and rows[1][-1] == "covered"
