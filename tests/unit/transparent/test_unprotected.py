"""All ranks learn that protection has ended for good, and the reason names the library's switch."""

import sys
from unittest import mock

import pytest
import torch.distributed as dist

from keepstep.core.checkpoints import barrier
from keepstep.transparent import library_limits
from keepstep.transparent.unprotected import ProtectionEnd, release_all
from keepstep.worker.session.checks import Checks


@pytest.fixture
def sessions():
    store = dist.HashStore()
    machine = mock.Mock(planned=None, step_count=7)
    return [
        mock.Mock(store=store, world_size=2, machine=machine, checks=Checks(rank, mock.Mock(), mock.Mock()))
        for rank in range(2)
    ]


def test_other_ranks_report_the_first_ranks_reason(sessions):
    first, second = map(ProtectionEnd, sessions)
    sessions[0].checks.disable("DeepEP", 7)
    assert first.propose() and not second.propose()
    second.accept()
    assert sessions[1].checks.disabled_reason == "DeepEP"


def test_end_waits_for_a_planned_switch(sessions):
    sessions[0].checks.disable("DeepEP", 7)
    sessions[0].machine.planned = object()
    assert not ProtectionEnd(sessions[0]).propose()


def test_problem_of_single_ranks_ends_protection_once_all_have_one(sessions):
    first, second = map(ProtectionEnd, sessions)
    for _ in range(3):
        first.count_rank("too large")
    assert not first.propose()
    second.count_rank("too large")
    assert second.propose()


def test_end_exceeds_every_other_signal_of_the_barrier():
    others = [barrier.encode(5, planned, request) for planned in (0, 6) for request in barrier.BarrierRequest]
    assert barrier.end_of_protection(5) > max(others)


def test_release_that_fails_does_not_keep_the_others_from_running(capsys):
    later = mock.Mock()
    release_all(mock.Mock(side_effect=OSError("busy")), later)
    assert later.called and "busy" in capsys.readouterr().err


def test_advice_names_only_the_libraries_in_use(monkeypatch):
    monkeypatch.delitem(sys.modules, "megatron.core", raising=False)
    monkeypatch.setitem(sys.modules, "torchtitan", mock.Mock())
    assert library_limits.DEEP_EP.fix() == "In torchtitan, keep the default AllToAllTokenDispatcher."
    assert library_limits.TENSOR_PARALLEL_OVERLAP.fix() is None
