"""A target's part of a state transfer over NCCL."""

from unittest.mock import Mock

import pytest
import torch

from keepstep.worker.process.counters import COUNTERS
from keepstep.worker.session.recovery import device_transfer


@pytest.mark.parametrize(("failure", "filled"), [("", {0}), ("wrong checksum", set())])
def test_fallback_to_tcp_is_counted(monkeypatch, failure, filled):
    monkeypatch.setattr(COUNTERS, "has_transfer_fallen_back", False)
    monkeypatch.setattr(device_transfer, "_on_device", lambda _: {0: torch.zeros(1)})
    monkeypatch.setattr(device_transfer, "_copy", lambda *_: Mock(receive=lambda _: failure))
    monkeypatch.setattr(device_transfer, "timeout_s", Mock())
    session = Mock(worker=2, store=Mock(get_within=Mock(return_value="[0]")))
    assert device_transfer.fetch(session, Mock(), [0], Mock(identity=lambda: ""), []) == filled
    assert COUNTERS.has_transfer_fallen_back == bool(failure)
