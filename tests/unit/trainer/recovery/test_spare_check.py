"""What a worker finds of itself: a device that computes, one that does not, and memory."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch

from keepstep.core.events import SpareChecked
from keepstep.core.faults import CheckFault
from keepstep.trainer.recovery import spare_check


def test_a_healthy_device_computes_what_is_known_and_memory_is_told() -> None:
    before = torch.random.get_rng_state()
    finding = spare_check.look(torch.device("cpu"))
    assert finding.trouble == ""
    assert finding.free_bytes > 1 << 20
    assert torch.equal(before, torch.random.get_rng_state()), "a check draws no random numbers"


def test_a_device_that_cannot_compute_is_a_finding_and_no_exception() -> None:
    finding = spare_check.look(torch.device("meta"))
    assert "NotImplementedError" in finding.trouble
    assert "\n" not in finding.trouble


def test_a_wrong_result_is_told(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spare_check, "KNOWN_SUM", 1)
    assert "computes wrongly" in spare_check.look(torch.device("cpu")).trouble


def before_parking(*, observing: bool) -> list[SpareChecked]:
    """What a worker tells whose first check fails, when it comes to park. Raises SystemExit when it ends instead."""
    told: list[SpareChecked] = []

    def leave(reason: str, *, status: int) -> None:
        assert [event.ok for event in told] == [False], "told before it ends"
        raise SystemExit(status)

    session = SimpleNamespace(
        worker=4,
        identity=SimpleNamespace(slot=2),
        device_type="cpu",
        groups=SimpleNamespace(observing=observing),
        link=SimpleNamespace(send=told.append),
        say=print,
        leave=leave,
    )
    spare_check.SpareCheck(session, [CheckFault(slot=2)]).before_parking()  # type: ignore[arg-type]
    return told


def test_a_worker_whose_first_check_fails_never_parks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spare_check, "UNFIT_WAIT_S", 0.01)
    with pytest.raises(SystemExit) as ended:
        before_parking(observing=False)
    assert ended.value.code == 80


def test_where_protection_only_observes_it_is_told_and_parks() -> None:
    [event] = before_parking(observing=True)
    assert not event.ok and "slot=2,check=bad" in event.detail


def test_what_a_process_holds_grows_with_what_it_takes() -> None:
    before = spare_check.held_bytes(torch.device("cpu"))
    taken = torch.ones(64 << 20, dtype=torch.uint8)
    grown = spare_check.held_bytes(torch.device("cpu")) - before
    assert taken.nbytes // 2 < grown < 2 * taken.nbytes
