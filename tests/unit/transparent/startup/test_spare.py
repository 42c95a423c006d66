"""A spare closes its drills before it exits, and guards the network before an early warm-up."""

from unittest.mock import Mock, call

import pytest

from keepstep.exit_codes import EXIT_OUTDATED, EXIT_SANDBOX_REMOVED
from keepstep.transparent.startup import spare


@pytest.mark.parametrize(("is_damaged", "status"), [(True, EXIT_SANDBOX_REMOVED), (False, EXIT_OUTDATED)])
def test_spare_closes_its_drills_before_it_exits(monkeypatch, tmp_path, is_damaged, status):
    calls = Mock()
    calls.exit.side_effect = SystemExit
    monkeypatch.setenv("KEEPSTEP_PAGE", str(tmp_path / "page"))
    for name in ("spare_start", "background", "IdlePreparation", "process_inputs", "local_rank"):
        monkeypatch.setattr(spare, name, Mock())
    monkeypatch.setattr(spare, "DrillLauncher", lambda send: calls.drills)
    monkeypatch.setattr(spare, "sandbox", Mock(is_damaged=lambda: is_damaged))
    monkeypatch.setattr(spare, "why_outdated", Mock(return_value="it has read another version of a file"))
    monkeypatch.setattr(spare.os, "_exit", calls.exit)
    with pytest.raises(SystemExit):
        spare._Spare()._wait()
    assert calls.mock_calls == [call.drills.close(), call.exit(status)]


@pytest.mark.parametrize("has_run_ahead", [False, True])
def test_network_guard_is_installed_once_before_an_early_warm_up(monkeypatch, tmp_path, has_run_ahead):
    calls = Mock()
    monkeypatch.setenv("KEEPSTEP_PAGE", str(tmp_path / "page"))
    monkeypatch.setenv("KEEPSTEP_WORKER", "2")
    mocked = ("spare_start", "background", "IdlePreparation", "DrillLauncher", "process_inputs", "output")
    for name in (*mocked, "rank_environment"):
        monkeypatch.setattr(spare, name, Mock())
    spare.spare_start.RankWaiter.return_value.is_early = True
    monkeypatch.setattr(spare, "local_rank", Mock(device_order_is_fixed=lambda: not has_run_ahead))
    spare.local_rank.cuda_devices.return_value = []
    monkeypatch.setattr(spare, "sandbox", Mock(is_damaged=lambda: False))
    monkeypatch.setattr(spare, "why_outdated", Mock(return_value=None))
    monkeypatch.setattr(spare, "guard", calls.guard)
    monkeypatch.setattr(spare, "early_warm_up", calls.early_warm_up)
    waiting = spare._Spare()
    waiting.start()
    waiting._wait()
    assert [name for name, *_ in calls.mock_calls] == ["guard.install", "early_warm_up.begin"]
