"""The spare check on healthy and faulty devices, and its memory measurements."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch

from keepstep.core.events import SpareChecked
from keepstep.core.faults import CheckFault
from keepstep.worker.session.startup import spare_check


def test_healthy_device_passes_and_reports_free_memory() -> None:
    before = torch.random.get_rng_state()
    result = spare_check.check_device(torch.device("cpu"))
    assert result.problem is None
    assert result.free_bytes > 1 << 20
    assert torch.equal(before, torch.random.get_rng_state()), "a check draws no random numbers"


def test_device_error_is_returned_instead_of_raised() -> None:
    result = spare_check.check_device(torch.device("meta"))
    assert "NotImplementedError" in result.problem
    assert "\n" not in result.problem


def test_wrong_result_fails_the_check(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spare_check, "KNOWN_SUM", 1)
    assert "computed a wrong result" in spare_check.check_device(torch.device("cpu")).problem


def run_initial_check(*, observing: bool) -> list[SpareChecked]:
    """Return the events of a worker whose first check fails. Raises SystemExit if the worker exits."""
    events: list[SpareChecked] = []

    def terminate(reason: str, *, status: int) -> None:
        assert [event.ok for event in events] == [False], "reported before the exit"
        raise SystemExit(status)

    session = SimpleNamespace(
        worker=4,
        identity=SimpleNamespace(slot=2),
        device_type="cpu",
        gpu=None,
        groups=SimpleNamespace(observing=observing),
        link=SimpleNamespace(send=events.append),
        log=print,
        terminate=terminate,
    )
    spare_check.SpareCheck(session, [CheckFault(slot=2)]).run_initial_check()  # type: ignore[arg-type]
    return events


def test_worker_exits_if_first_check_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spare_check, "FAILED_CHECK_WAIT_S", 0.01)
    with pytest.raises(SystemExit) as ended:
        run_initial_check(observing=False)
    assert ended.value.code == 80


def test_failed_check_is_only_reported_in_observe_mode() -> None:
    [event] = run_initial_check(observing=True)
    assert not event.ok and "slot=2,check=bad" in event.detail


def test_held_bytes_grows_with_allocations() -> None:
    before = spare_check.held_bytes(torch.device("cpu"))
    taken = torch.ones(64 << 20, dtype=torch.uint8)
    grown = spare_check.held_bytes(torch.device("cpu")) - before
    assert taken.nbytes // 2 < grown < 2 * taken.nbytes
