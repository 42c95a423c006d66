"""Detection of out-of-memory kills."""

from __future__ import annotations

from pathlib import Path

from keepstep.agent.workers.pool import OomWatch


def test_oom_kill_is_detected_from_the_cgroup_counter(tmp_path: Path) -> None:
    counter = tmp_path / "memory.events"
    counter.write_text("low 0\noom 3\noom_kill 2\n")
    watch = OomWatch([counter, tmp_path / "missing"])
    assert not watch.grew()
    counter.write_text("low 0\noom 4\noom_kill 3\n")
    assert watch.grew()
    assert not watch.grew()
