"""A gloo operation ends for the script only when gloo no longer needs the profiler."""

import queue
from unittest import mock

import pytest
import torch

from keepstep.transparent.collectives.connections.completion import HostWatcher


@pytest.mark.parametrize("error", [None, RuntimeError("lost")])
def test_profiled_operation_ends_after_its_wait(error):
    future = torch.futures.Future()
    work = mock.Mock(get_future=lambda: future, wait=mock.Mock(side_effect=error))
    ends = queue.SimpleQueue()
    with torch.autograd.profiler.profile():
        HostWatcher().watch(work, "allreduce", "group", lambda error: ends.put((work.wait.called, error)))
    future.set_result([])
    assert ends.get(timeout=60) == (True, error)
