"""When the monitor of a generation's communicators aborts them, and when it ends the process instead."""

import contextlib
import threading
from unittest.mock import Mock, call

import pytest

from keepstep.exit_codes import EXIT_GPU_BUSY, EXIT_PEER_LOST
from keepstep.worker.session.watchers import nccl_monitor


@pytest.fixture
def fabric(monkeypatch):
    """A fabric whose abort has been requested, and succeeds."""
    monkeypatch.setenv(nccl_monitor.SETUP_TIMEOUT, "60")
    monkeypatch.setattr(nccl_monitor, "timeout_s", lambda session, name: 5.0)
    monkeypatch.setattr(nccl_monitor, "may_hold_communicators", lambda: False)
    monkeypatch.setattr(nccl_monitor, "select_gpu", Mock())
    aborting = threading.Event()
    aborting.set()
    return Mock(groups=[Mock()], failure="", aborting=aborting, is_launching=lambda: False)


def exit_status(fabric):
    """Run the monitor, and return the status with which it ends the process, or None."""
    session = Mock(terminate=Mock(side_effect=SystemExit))
    try:
        nccl_monitor.Monitor(session, fabric).run()
    except SystemExit:
        return session.terminate.call_args.kwargs["status"]
    return None


def test_abort_waits_for_permission_even_on_a_failed_gpu(fabric):
    fabric.may_abort.side_effect = [False, True]
    nccl_monitor.select_gpu.side_effect = RuntimeError("CUDA error")
    assert exit_status(fabric) is None
    nccl_monitor.select_gpu.assert_called_once_with(fabric.device)
    expected = ["may_abort", "may_abort", "abort_communicators", "drain", "check_device"]
    assert [name for name, _, _ in fabric.method_calls] == expected


def test_communicators_in_a_cuda_graph_are_neither_aborted_nor_freed(fabric, monkeypatch):
    monkeypatch.setattr(nccl_monitor, "may_hold_communicators", lambda: True)
    monkeypatch.setattr(nccl_monitor, "never_free", Mock())
    assert exit_status(fabric) is None
    nccl_monitor.never_free.assert_called_once_with(*fabric.groups)
    fabric.abort_communicators.assert_not_called()


@pytest.mark.parametrize(
    ("stage", "status"), [("abort_communicators", EXIT_PEER_LOST), ("drain", EXIT_GPU_BUSY)]
)
def test_stage_that_misses_its_deadline_ends_the_process(fabric, stage, status):
    getattr(fabric, stage).return_value = False
    assert exit_status(fabric) == status


def test_busy_gpu_is_not_blamed_on_a_fabric_without_groups(fabric):
    fabric.groups = []
    fabric.drain.return_value = False
    assert exit_status(fabric) is None


def test_capture_that_does_not_end_is_not_invalidated_by_an_abort(fabric, monkeypatch):
    monkeypatch.setattr(nccl_monitor, "between_captures", lambda limit_s: contextlib.nullcontext(False))
    assert exit_status(fabric) == EXIT_PEER_LOST
    fabric.abort_communicators.assert_not_called()


@pytest.mark.parametrize(
    ("capability", "enable", "is_released", "notices"),
    [((9, 0), None, False, 1), ((9, 0), "0", False, 0), ((8, 0), None, False, 0), ((9, 0), None, True, 0)],
)
def test_survivor_names_nvls_once_if_nccl_may_use_it(
    fabric, monkeypatch, capability, enable, is_released, notices
):
    monkeypatch.setattr(nccl_monitor, "nccl_settings", lambda: {"NCCL_NVLS_ENABLE": enable} if enable else {})
    monkeypatch.setattr(nccl_monitor.torch.cuda, "get_device_capability", lambda device: capability)
    monkeypatch.setattr(nccl_monitor.sampler, "is_watching", lambda fabric: True)
    session = Mock(released=is_released)
    for _ in range(2):
        nccl_monitor.Monitor(session, fabric).run()
    assert session.log.call_args_list == [call(nccl_monitor.NVLS_NOTICE)] * notices
