"""An unmodified script's snapshots and replay logs are kept on two other nodes."""

from pathlib import Path

from tests.transparent.harness import JobDescription, Kill, assert_equivalent, run_baseline, run_protected


def test_node_lost_with_one_of_its_backup_nodes_is_restored_from_the_other(tmp_path: Path) -> None:
    baseline = run_baseline(
        tmp_path / "baseline", JobDescription("small.py", ranks=3, spares=0, volatile=["results/*"])
    )
    job = JobDescription(
        "small.py", ranks=3, nodes=3, spares=2, options=("--record-ack", "10s"), volatile=["results/*"]
    )
    assert_equivalent(baseline, run_protected(tmp_path / "protected", job, [Kill(6, node=True, backup=True)]))
