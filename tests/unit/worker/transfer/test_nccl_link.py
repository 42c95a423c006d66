"""The waits and errors of a transfer's NCCL link, with a fake backend and stream. tests/cuda has the real ones."""

import weakref
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch

from keepstep.worker.transfer import nccl_link
from keepstep.worker.transfer.errors import TransferError
from tests.support.waiting import wait_until


@pytest.fixture
def stream():
    return Mock(query=Mock(return_value=True))


@pytest.fixture
def backend():
    return Mock(get_error=lambda: SimpleNamespace(name="SUCCESS"))


@pytest.fixture
def link(monkeypatch, stream, backend):
    monkeypatch.setattr(nccl_link, "side_stream", lambda: stream)
    for name in ("torch", "dist", "select_gpu"):
        monkeypatch.setattr(nccl_link, name, Mock())
    nccl_link.dist.ProcessGroupNCCL.return_value = backend
    nccl_link.dist.ProcessGroupNCCL2.return_value = backend
    link = nccl_link.NcclLink(0, lambda condition: wait_until(condition, 60.0, what="the link"))
    link.connect(Mock(), 60.0)
    yield link
    stream.query = lambda: True
    link.close()


@pytest.mark.parametrize(("method", "operation"), [("send", "send"), ("receive", "recv")])
def test_transfer_returns_only_after_its_kernel(link, stream, backend, method, operation):
    stream.query.side_effect = [False, True]
    data = Mock()
    getattr(link, method)(data)
    stream.wait_stream.assert_called_once()
    getattr(backend, operation).assert_called_once_with([data], 1, 0)
    assert stream.query.call_count == 2


def test_error_on_the_links_thread_reaches_the_caller(link, backend):
    backend.send.side_effect = RuntimeError("connection reset")
    with pytest.raises(TransferError, match="connection reset"):
        link.send(Mock())


def test_failed_transfer_keeps_its_memory_for_the_abort(link, backend):
    backend.recv = lambda *arguments: Mock()  # a mock would keep the tensor
    backend.get_error = lambda: SimpleNamespace(name="COMM_ERROR")
    data = torch.zeros(1)
    with pytest.raises(TransferError, match="COMM_ERROR"):
        link.receive(data)
    link.close()
    backend.abort.assert_called_once()
    reference = weakref.ref(data)
    del data
    assert reference() is not None


def test_kernel_that_outlasts_the_abort_is_an_error(link, stream, backend, monkeypatch):
    monkeypatch.setattr(nccl_link, "ABORT_TIMEOUT_S", 0.01)
    backend.get_error = lambda: SimpleNamespace(name="TIMEOUT")
    stream.query.return_value = False
    with pytest.raises(TransferError, match="TIMEOUT"):
        link.send(Mock())
    with pytest.raises(TransferError, match="still runs"):
        link.close()
