"""A spare that makes way for a new one leaves no drill behind."""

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
