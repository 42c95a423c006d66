"""How long a Slurm node waits for a last checkpoint after the loss of the batch host."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from keepstep.launcher.slurm import node

FAILOVER_S = 20
SAVE_S = 100


@pytest.mark.parametrize(("accepted_at_s", "expected_s"), [(None, FAILOVER_S), (5, 5 + SAVE_S)])
def test_wait_for_an_agent_that_never_exits_has_a_deadline(monkeypatch, accepted_at_s, expected_s):
    now_s = 0.0

    def sleep(duration_s):
        nonlocal now_s
        now_s += duration_s
        assert now_s < 10 * SAVE_S, "the wait does not end"

    monkeypatch.setenv("SLURMD_NODENAME", "n2")
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setattr(node, "time", SimpleNamespace(sleep=sleep))
    monkeypatch.setattr(node, "clock", SimpleNamespace(running_s=lambda: now_s))
    monkeypatch.setattr(node, "request_stop", lambda *arguments: now_s == accepted_at_s)
    attempt = SimpleNamespace(
        job="7", nodes=["n1", "n2"], batch_host="n1", failover_s=FAILOVER_S, save_s=SAVE_S
    )
    task = node._Task(attempt, SimpleNamespace(terminated=False), print)
    task._save(SimpleNamespace(exit_code=None))
    assert now_s == pytest.approx(expected_s, abs=1)
